//! A wrapper that keeps plaintext key material out of logs.

use std::fmt;

/// A plaintext data encryption key (DEK) or, with KMS v2, the seed from which kube-apiserver
/// derives DEKs. `Debug` shows only its length. The global allocator in `main.rs` zeroes the memory
/// when it is freed.
#[derive(Clone, PartialEq, Eq)]
pub struct Plaintext(Vec<u8>);

// === impl Plaintext ===

impl Plaintext {
    /// Takes ownership of `bytes` without copying them.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the raw bytes. Never put them in a log line or an error message.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Plaintext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plaintext({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_only_the_length() {
        assert_eq!(format!("{:?}", Plaintext::new(b"seed".to_vec())), "Plaintext(4 bytes)");
    }
}
