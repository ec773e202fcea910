//! Rewrites invalid `:authority` headers of older kube-apiservers.
//!
//! The KMS v1 client, and the v2 client before Kubernetes 1.32, send the socket's path as
//! `:authority`: `/run/kms.sock` or `%2Frun%2Fkms.sock`. The `h2` crate rejects both and resets the
//! stream before any service sees the call. [`RewriteAuthority`] wraps the connection and replaces
//! each `/` and `%` in `:authority` with `-`.
//!
//! HTTP/2 compresses headers with HPACK (RFC 7541). In HPACK's Huffman code, `/`, `%` and `-` have
//! codes of the same length, so they can be replaced in place. Only the encodings that gRPC clients
//! use are rewritten. Everything else passes unchanged, and `h2` decides about it.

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
const HEADER_LEN: usize = 9;

/// The longest frame with its header. `h2` rejects longer ones.
const MAX_FRAME: usize = HEADER_LEN + 16_384;

/// How many bytes to read at once.
const READ_SIZE: usize = 8 * 1024;

/// The type of a HEADERS frame.
const HEADERS: u8 = 1;

/// The flags PADDED and PRIORITY. With them, the header block does not begin after the frame header.
const PADDED_OR_PRIORITY: u8 = 0x8 | 0x20;

/// Reads from a stream and rewrites each invalid `:authority`.
#[derive(Debug)]
pub struct RewriteAuthority<S> {
    /// `Connection` writes to this stream directly.
    pub(super) stream: S,
    /// Bytes that the reader has not taken yet.
    buffer: BytesMut,
    /// How many bytes of `buffer` the reader can take. The rest is an incomplete frame header or
    /// HEADERS frame.
    ready: usize,
    /// How many bytes are between the ready ones and the next frame header.
    skip: usize,
}

// === impl RewriteAuthority ===

impl<S> RewriteAuthority<S> {
    /// Wraps a new connection, from which nothing was read yet.
    pub fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), ready: 0, skip: PREFACE_LEN }
    }

    /// Rewrites the complete HEADERS frames in the buffer.
    fn rewrite(&mut self) {
        loop {
            let skipped = self.skip.min(self.buffer.len() - self.ready);
            self.skip -= skipped;
            self.ready += skipped;
            let rest = &mut self.buffer[self.ready..];
            let Some([a, b, c, kind, flags, ..]) = rest.first_chunk::<HEADER_LEN>() else { return };
            let length = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
            let end = HEADER_LEN + length;
            if *kind == HEADERS && flags & PADDED_OR_PRIORITY == 0 && end <= MAX_FRAME {
                let Some(block) = rest.get_mut(HEADER_LEN..end) else { return };
                hpack::rewrite(block);
            }
            self.skip = end;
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
        while this.ready == 0 {
            this.buffer.reserve(READ_SIZE);
            if ready!(poll_read_buf(Pin::new(&mut this.stream), cx, &mut this.buffer))? == 0 {
                // The client has closed the connection. The server handles the incomplete frame.
                this.ready = this.buffer.len();
                break;
            }
            this.rewrite();
        }
        let length = this.ready.min(buf.remaining());
        buf.put_slice(&this.buffer[..length]);
        this.buffer.advance(length);
        this.ready -= length;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
