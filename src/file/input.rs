//! Reads the files that people write, and turns their bytes into text.

use std::borrow::Cow;
use std::io::{self, Read as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};

/// The limit for a Kubernetes file, in MiB. A kubeconfig with 500 clusters has about 3 MiB.
const MAX_INPUT_MEBIBYTES: u64 = 4;

/// How long to wait for a process to open a named pipe for writing.
const PIPE_TIMEOUT: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };

/// A file with bytes that [`decode`] cannot turn into text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is neither UTF-8 nor UTF-16; save it as UTF-8")]
pub(crate) struct MalformedText;

/// Decodes UTF-8, or UTF-16 with a byte order mark. The result has no byte order mark.
pub(crate) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, MalformedText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed { Err(MalformedText) } else { Ok(text) }
}

/// Like [`decode`], but replaces malformed bytes with U+FFFD.
pub(crate) fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Reads a file of Kubernetes or its installer, which may also be a pipe such as `<(command)`.
///
/// # Errors
/// If the file cannot be read or is too large, or if nothing is written to the pipe.
pub(crate) fn read_input(path: &Path) -> io::Result<Vec<u8>> {
    let file = super::open_without_waiting(path)?;
    let is_pipe = file.metadata()?.file_type().is_fifo();
    if is_pipe {
        poll(&mut [PollFd::new(&file, PollFlags::IN)], Some(&PIPE_TIMEOUT))?;
    }
    // A read now waits for a slow writer, and ends at once if there is no writer.
    fcntl_setfl(&file, OFlags::empty())?;

    let limit = MAX_INPUT_MEBIBYTES << 20;
    let mut bytes = Vec::new();
    if file.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it is larger than {MAX_INPUT_MEBIBYTES} MiB"),
        ));
    }
    if is_pipe && bytes.is_empty() {
        return Err(io::Error::other("it is a pipe, and nothing was written to it"));
    }
    Ok(bytes)
}

/// Like [`read_input`], but [decodes](decode) the file.
pub(crate) fn read_input_text(path: &Path) -> io::Result<String> {
    Ok(decode(&read_input(path)?).map_err(io::Error::other)?.into_owned())
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn every_encoding_with_a_byte_order_mark_gives_the_same_text() {
        let units = || "\u{feff}ä: 1".encode_utf16();
        let little_endian: Vec<_> = units().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<_> = units().flat_map(u16::to_be_bytes).collect();
        for bytes in ["ä: 1".as_bytes(), "\u{feff}ä: 1".as_bytes(), &little_endian, &big_endian] {
            assert_eq!(decode(bytes).unwrap(), "ä: 1");
        }
        for bytes in [&b"\xe4: 1"[..], &little_endian[..3]] {
            assert_eq!(decode(bytes), Err(MalformedText));
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = read_input(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 4 MiB");
    }

    #[test]
    fn a_pipe_needs_a_writer() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
        assert!(read_input(&pipe).unwrap_err().to_string().contains("nothing was written"));

        // This is more than a pipe holds, so the reader has to wait for the rest.
        let content = vec![b'a'; 1 << 20];
        std::thread::scope(|scope| {
            scope.spawn(|| std::fs::write(&pipe, &content).unwrap());
            assert!(read_input(&pipe).unwrap() == content);
        });
    }
}
