//! Rewrites the invalid `:authority` headers that older kube-apiservers send.
//!
//! The KMS v1 client, and the v2 client before Kubernetes 1.32, send the socket's path as
//! `:authority`: `/run/kms.sock` or `%2Frun%2Fkms.sock`. The `h2` crate rejects both and resets the
//! stream before any service sees the call. [`RewriteAuthority`] wraps the connection and replaces
//! each `/` and `%` in `:authority` with `-`.
//!
//! HTTP/2 compresses headers with HPACK (RFC 7541). In HPACK's Huffman code, `/`, `%` and `-` have
//! codes of the same length, so they can be replaced in place. Only the encodings that gRPC clients
//! use are rewritten. Everything else passes unchanged, and `h2` validates it.

mod hpack;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::io::poll_read_buf;

/// The length of the preface, which every HTTP/2 client sends first (RFC 9113, section 3.4).
const PREFACE_LEN: usize = 24;

/// The length of a frame header (RFC 9113, section 4.1).
const FRAME_HEADER_LEN: usize = 9;

/// The maximum length of a frame, including its header. `h2` rejects longer frames.
const MAX_FRAME_LEN: usize = FRAME_HEADER_LEN + 16_384;

/// How many bytes to read at once.
const READ_CHUNK_LEN: usize = 8 * 1024;

/// The type of a HEADERS frame.
const HEADERS: u8 = 1;

/// The flags PADDED and PRIORITY. With either one, the header block does not directly follow the
/// frame header.
const PADDED_OR_PRIORITY_FLAGS: u8 = 0x8 | 0x20;

/// Reads from a stream and rewrites each invalid `:authority`.
#[derive(Debug)]
pub struct RewriteAuthority<S> {
    /// The underlying stream. Writes need no rewriting, so `Connection` writes to it directly.
    pub(super) stream: S,
    /// Bytes that the caller has not read yet.
    buffer: BytesMut,
    /// How many bytes at the start of `buffer` have been processed and can be returned to the
    /// caller. The rest is an incomplete frame header or HEADERS frame.
    ready_len: usize,
    /// How many more bytes to pass through after the first `ready_len` bytes, before the next frame
    /// header begins.
    skip_len: usize,
}

// === impl RewriteAuthority ===

impl<S> RewriteAuthority<S> {
    /// Wraps a new connection, from which nothing has been read yet.
    pub fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), ready_len: 0, skip_len: PREFACE_LEN }
    }

    /// Rewrites the complete HEADERS frames in the buffer.
    fn rewrite(&mut self) {
        loop {
            let skipped = self.skip_len.min(self.buffer.len() - self.ready_len);
            self.skip_len -= skipped;
            self.ready_len += skipped;
            let rest = &mut self.buffer[self.ready_len..];
            let Some([high, middle, low, kind, flags, ..]) = rest.first_chunk::<FRAME_HEADER_LEN>()
            else {
                return;
            };
            let length = usize::from(*high) << 16 | usize::from(*middle) << 8 | usize::from(*low);
            let end = FRAME_HEADER_LEN + length;
            if *kind == HEADERS && flags & PADDED_OR_PRIORITY_FLAGS == 0 && end <= MAX_FRAME_LEN {
                let Some(block) = rest.get_mut(FRAME_HEADER_LEN..end) else { return };
                hpack::rewrite(block);
            }
            self.skip_len = end;
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RewriteAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.ready_len == 0 {
            this.buffer.reserve(READ_CHUNK_LEN);
            if ready!(poll_read_buf(Pin::new(&mut this.stream), cx, &mut this.buffer))? == 0 {
                // The client has closed the connection. Pass on any incomplete frame, so that `h2`
                // handles the error.
                this.ready_len = this.buffer.len();
                break;
            }
            this.rewrite();
        }
        let length = this.ready_len.min(buf.remaining());
        buf.put_slice(&this.buffer[..length]);
        this.buffer.advance(length);
        this.ready_len -= length;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
