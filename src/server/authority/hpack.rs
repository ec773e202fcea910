//! Rewrites `:authority` in HTTP/2 header blocks, which are compressed with HPACK (RFC 7541).

/// The index of the name `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The maximum number of continuation bytes that `h2` accepts in an integer. With this limit,
/// decoding cannot overflow a `usize`.
const MAX_INTEGER_BYTES: u32 = 4;

/// The number of Huffman codes of each length (RFC 7541, appendix B), indexed by length in bits.
#[rustfmt::skip]
const CODE_COUNTS: [u32; 31] = [
    0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3,
    0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4,
];

/// Replaces each `/` and `%` in `:authority` with `-`. The header's name can be an index into the
/// static table (Go's HTTP/2 client) or a literal (gRPC's C core). Stops and returns `None` if the
/// block is malformed or continues in another frame.
pub(super) fn rewrite(mut block: &mut [u8]) -> Option<()> {
    while let Some(first) = block.first() {
        // The high bits select the representation (section 6). The other bits start an integer.
        let integer_bits = match *first {
            0x80..=0xff => 7, // indexed header field
            0x40..=0x7f => 6, // literal with incremental indexing
            0x20..=0x3f => 5, // dynamic table size update
            0x00..=0x1f => 4, // literal without indexing, or never indexed
        };
        let index = take_integer(&mut block, integer_bits)?;
        if matches!(integer_bits, 5 | 7) {
            continue; // no literal follows
        }
        let is_authority = match index {
            0 => *take_string(&mut block)?.1 == *b":authority",
            _ => index == AUTHORITY_INDEX,
        };
        let (is_huffman, value) = take_string(&mut block)?;
        match (is_authority, is_huffman) {
            (true, false) => replace_in_text(value),
            (true, true) => replace_in_huffman(value),
            (false, _) => {}
        }
    }
    Some(())
}

/// Consumes an integer from `block`. The integer starts in the lowest `bits` bits of the first byte
/// (section 5.1).
fn take_integer(block: &mut &mut [u8], bits: u32) -> Option<usize> {
    let max = (1_usize << bits) - 1;
    let mut value = usize::from(*block.split_off_first_mut()?) & max;
    if value < max {
        return Some(value);
    }
    for index in 0..MAX_INTEGER_BYTES {
        let byte = *block.split_off_first_mut()?;
        value += usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Consumes a string from `block` (section 5.2). Returns whether it is Huffman-coded, and its
/// bytes.
fn take_string<'a>(block: &mut &'a mut [u8]) -> Option<(bool, &'a mut [u8])> {
    let is_huffman = block.first()? & 0x80 != 0;
    let length = take_integer(block, 7)?;
    Some((is_huffman, block.split_off_mut(..length)?))
}

/// Replaces each `/` and `%` in `text` with `-`.
fn replace_in_text(text: &mut [u8]) {
    for byte in text {
        if matches!(*byte, b'/' | b'%') {
            *byte = b'-';
        }
    }
}

/// Like [`replace_in_text`], for Huffman-coded text.
///
/// This is a canonical Huffman code: the codes of one length are consecutive numbers, and follow
/// the shorter codes. So [`CODE_COUNTS`] is enough to find where a code ends.
fn replace_in_huffman(text: &mut [u8]) {
    const SLASH: u32 = 0b01_1000;
    const PERCENT: u32 = 0b01_0101;
    const HYPHEN: u32 = 0b01_0110;

    // `code` holds the `length` bits of the current code that have been read so far. `first_code`
    // is the lowest code of that length.
    let mut code = 0;
    let mut first_code = 0;
    let mut length = 0;
    for bit in 0..8 * text.len() {
        code = code << 1 | u32::from(text[bit / 8] >> (7 - bit % 8) & 1);
        first_code = (first_code + CODE_COUNTS[length]) << 1;
        length += 1;
        if code - first_code >= CODE_COUNTS[length] {
            continue; // the code is longer
        }
        if matches!(code, SLASH | PERCENT) {
            let [low, high, ..] = ((code ^ HYPHEN) << (7 - bit % 8)).to_le_bytes();
            text[bit / 8] ^= low;
            if high != 0 {
                text[bit / 8 - 1] ^= high; // the code began in the previous byte
            }
        }
        code = 0;
        first_code = 0;
        length = 0;
    }
}

/// Encodes `text` in Huffman code.
#[cfg(test)]
pub(super) fn encode_huffman(text: &[u8]) -> Vec<u8> {
    use std::sync::LazyLock;

    /// The code of each byte, in binary.
    static BY_BYTE: LazyLock<Vec<String>> = LazyLock::new(|| {
        let mut by_byte = vec![String::new(); 256];
        let mut code = 0_u32;
        for (length, count) in CODE_COUNTS.into_iter().enumerate() {
            code <<= 1;
            for _ in 0..count {
                let bits = format!("{code:0length$b}");
                // An independent decoder maps each code to its byte. Only the EOS symbol has none.
                let mut decoder = loona_hpack::huffman::HuffmanDecoder::new();
                if let Ok(byte) = decoder.decode(&to_bytes(bits.clone())) {
                    by_byte[usize::from(byte[0])] = bits;
                }
                code += 1;
            }
        }
        by_byte
    });

    /// Packs a string of binary digits into bytes, padded with ones as HPACK requires.
    fn to_bytes(mut bits: String) -> Vec<u8> {
        while !bits.len().is_multiple_of(8) {
            bits.push('1');
        }
        let octets = bits.as_bytes().chunks(8).map(|octet| std::str::from_utf8(octet).unwrap());
        octets.map(|octet| u8::from_str_radix(octet, 2).unwrap()).collect()
    }

    to_bytes(text.iter().map(|byte| BY_BYTE[usize::from(*byte)].as_str()).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rewrites_only_the_authority() {
        // Five fields: `:path`, `x`, a name with a two-byte index, and `:authority` twice.
        let mut block = b"\x44\x02/a\0\x01x\x02/a\x0f\x17\x02/a\x41\x02/a\x01\x02%a".to_vec();
        assert_eq!(rewrite(&mut block), Some(()));
        assert_eq!(block, b"\x44\x02/a\0\x01x\x02/a\x0f\x17\x02/a\x41\x02-a\x01\x02-a");
    }

    #[test]
    fn decodes_the_example_integers_in_rfc_7541_appendix_c() {
        for (bits, value, bytes) in
            [(5, 10, &[10_u8][..]), (5, 1_337, &[31, 154, 10]), (8, 42, &[42])]
        {
            assert_eq!(take_integer(&mut &mut *bytes.to_vec(), bits), Some(value));
        }
    }

    #[test]
    fn rejects_large_integers_and_truncated_strings() {
        assert_eq!(take_integer(&mut &mut [0x7f_u8; 64][..], 7), Some(0x7f + 0x7f));
        assert_eq!(take_integer(&mut &mut [0xff_u8; 64][..], 7), None);
        assert_eq!(take_string(&mut &mut [0xff_u8; 64][..]), None);
        assert_eq!(take_string(&mut &mut [0x7f, 0xff, 0xff, 0xff, 0x7f, b'a'][..]), None);
        assert_eq!(take_string(&mut &mut [2, b'a'][..]), None);
        assert_eq!(take_string(&mut &mut [0_u8; 0][..]), None);
    }

    proptest! {
        #[test]
        fn huffman_coded_text_gets_the_same_replacements(random: Vec<u8>) {
            let mut text = [&random[..], b"/run%2Fkms.sock"].concat();
            let mut encoded = encode_huffman(&text);
            replace_in_text(&mut text);
            replace_in_huffman(&mut encoded);
            prop_assert_eq!(encoded, encode_huffman(&text));
        }
    }
}
