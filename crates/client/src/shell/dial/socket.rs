//! The socket below an HTTP/2 connection. It preserves the evidence that a stopping store has not
//! processed a request, so that a graceful restart leaves no write undetermined.
//!
//! - A stopping store resets the connections that it has not served yet. A connection to a store
//!   therefore carries no request until the store has sent its first byte.
//! - A write can fail while the store's last responses and its GOAWAY are still unread. The failure
//!   is therefore left for the reader to report.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tls::Stream;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf,
};

/// The bytes with which every HTTP/2 client starts. The server responds with its settings.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) struct Socket {
    /// The buffer holds only the server's first byte. All later reads bypass it.
    stream: BufReader<Stream>,
    /// The part of the preface that has been sent, but that the HTTP/2 client has yet to write.
    preface_bytes_sent: usize,
}

impl Socket {
    pub(super) fn new(stream: Stream) -> Socket {
        Socket { stream: BufReader::with_capacity(1, stream), preface_bytes_sent: 0 }
    }

    /// Returns once the server serves the connection.
    pub(super) async fn wait_for_server(&mut self) -> io::Result<()> {
        self.stream.write_all(HTTP2_PREFACE).await?;
        self.stream.flush().await?;
        self.preface_bytes_sent = HTTP2_PREFACE.len();

        if self.stream.fill_buf().await?.is_empty() {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }
}

/// Reports a write to a closed connection as done.
fn unless_closed<T>(write: Poll<io::Result<T>>, done: impl FnOnce() -> T) -> Poll<io::Result<T>> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset};
    match write {
        Poll::Ready(Err(error)) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
            Poll::Ready(Ok(done()))
        }
        other => other,
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.preface_bytes_sent > 0 {
            let skipped = self.preface_bytes_sent.min(data.len());
            self.preface_bytes_sent -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        unless_closed(Pin::new(&mut self.stream).poll_write(cx, data), || data.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.preface_bytes_sent > 0 {
            let first = parts.iter().find(|part| !part.is_empty());
            return self.poll_write(cx, first.map_or(&[][..], |part| &part[..]));
        }
        let write = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        unless_closed(write, || parts.iter().map(|part| part.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        unless_closed(Pin::new(&mut self.stream).poll_flush(cx), || ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
