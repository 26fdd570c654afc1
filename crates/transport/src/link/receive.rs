//! The receiving end of a link.

use std::{io, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use proto::internal::StreamHello;
use socket2::{SockRef, TcpKeepalive};
use tls::Stream;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    task::yield_now,
    time::timeout,
};
use types::limits;

use super::{ACCEPTS_COMPACT, Error, Header, PREFACE, WireError};

const READ_BUFFER_BYTES: usize = 32 << 10;
const HELLO_BYTES_MAX: usize = 1 << 10;

/// After this long without data, the kernel checks that the sender's machine still exists.
const KEEPALIVE_TIME: Duration = Duration::from_secs(20);

/// Reads verified batches from a link.
pub(crate) struct Receiver<S = BufReader<Stream>> {
    stream: BufReader<S>,
    /// The chunks of the current bulk batch.
    bulk: Vec<u8>,
}

impl Receiver {
    /// Tells the sender to start.
    pub(crate) async fn accept(&mut self) -> io::Result<()> {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
        let socket = self.stream.get_ref().get_ref().socket();
        if let Err(error) = SockRef::from(socket).set_tcp_keepalive(&keepalive) {
            tracing::debug!(%error, "failed to enable TCP keepalive");
        }
        self.write(&[&PREFACE[..], &[ACCEPTS_COMPACT]].concat()).await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Receiver<S> {
    pub(crate) fn new(stream: S) -> Self {
        Receiver { stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream), bulk: Vec::new() }
    }

    /// Reads the preface and the hello.
    pub(crate) async fn hello(&mut self) -> Result<StreamHello, Error> {
        timeout(limits::HANDSHAKE_TIMEOUT, self.read_hello()).await.map_err(io::Error::from)?
    }

    /// Returns the payload of the next batch, and responds to the pings before it.
    pub(crate) async fn batch(&mut self) -> Result<Bytes, Error> {
        loop {
            let header = self.read_header(limits::MESSAGE_BYTES_MAX).await?;
            if header.bulk_len > 0 {
                if let Some(batch) = self.read_chunk(header).await? {
                    return Ok(batch);
                }
                continue;
            }

            let payload = self.read_payload(header, Vec::new()).await?;
            if !payload.is_empty() {
                return Ok(payload.into());
            }
            self.write(&[0]).await?;
        }
    }

    async fn read_hello(&mut self) -> Result<StreamHello, Error> {
        let mut preface = [0; PREFACE.len()];
        self.stream.read_exact(&mut preface).await?;
        if preface != *PREFACE {
            return Err(WireError::Invalid("link preface").into());
        }

        let header = self.read_header(HELLO_BYTES_MAX).await?;
        let payload = self.read_payload(header, Vec::new()).await?;
        Ok(StreamHello::decode(&payload[..]).map_err(WireError::from)?)
    }

    /// Reads a chunk, and returns the bulk batch if it is complete.
    async fn read_chunk(&mut self, header: Header) -> Result<Option<Bytes>, Error> {
        let mut bulk = std::mem::take(&mut self.bulk);
        let bulk_len = header.bulk_len as usize;
        if bulk.len() + header.len as usize > bulk_len {
            return Err(WireError::Invalid("chunk length").into());
        }

        bulk.reserve_exact(bulk_len - bulk.len());
        let bulk = self.read_payload(header, bulk).await?;
        if bulk.len() == bulk_len {
            return Ok(Some(bulk.into()));
        }

        // Let the thread serve its other connections.
        self.bulk = bulk;
        yield_now().await;
        Ok(None)
    }

    async fn read_header(&mut self, len_max: usize) -> Result<Header, Error> {
        let mut bytes = [[0; 4]; 3];
        self.stream.read_exact(bytes.as_flattened_mut()).await?;

        let header = Header::decode(bytes);
        if header.len.max(header.bulk_len) as usize > len_max {
            return Err(WireError::Invalid("frame length").into());
        }
        Ok(header)
    }

    /// Appends a frame's verified payload to `buffer`.
    async fn read_payload(
        &mut self,
        header: Header,
        mut buffer: Vec<u8>,
    ) -> Result<Vec<u8>, Error> {
        let start = buffer.len();
        buffer.resize(start + header.len as usize, 0);
        self.stream.read_exact(&mut buffer[start..]).await?;
        header.check(&buffer[start..])?;
        Ok(buffer)
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }
}
