//! The sending end of a link.

use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use client::dial::{host_port_for, innermost};
use prost::Message as _;
use proto::internal::StreamHello;
use raftstore::StoreMessage;
use tls::{Protocol, Security, Stream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    sync::Notify,
    task::yield_now,
    time::{sleep, timeout},
};
use types::{limits, sync::Mutex};

use super::{PREFACE, put_frame};
use crate::{Counters, outbox::Outbox, wire};

/// The size of a chunk of a bulk batch. It takes 1 ms at 1 Gbit/s.
const CHUNK_BYTES: usize = 128 << 10;

/// Opens a link. Returns `None` if the address is reachable, but does not accept the link.
pub(crate) async fn open(
    address: &str,
    security: &Security,
    hello: &StreamHello,
) -> Result<Option<Stream>, String> {
    let address = host_port_for(address, security).map_err(|error| error.to_string())?;
    let dialed = timeout(limits::TRANSPORT_DIAL_TIMEOUT, security.connect(address, Protocol::Grpc));
    let dialed = dialed.await.map_err(|_| "connection attempt timed out")?;
    let mut stream = dialed.map_err(|error| innermost(&error))?;

    let accepted = timeout(limits::TRANSPORT_PING_INTERVAL, handshake(&mut stream, hello));
    if let Err(error) = accepted.await.map_err(|_| "the store does not respond")? {
        tracing::debug!(address, %error, "store does not accept a link, using gRPC");
        return Ok(None);
    }

    // Keep bulk data out of the socket's queue, where no batch can overtake it.
    #[cfg(target_os = "linux")]
    if let Err(error) =
        socket2::SockRef::from(stream.socket()).set_tcp_notsent_lowat(CHUNK_BYTES as u32)
    {
        tracing::debug!(address, %error, "failed to set TCP_NOTSENT_LOWAT");
    }
    Ok(Some(stream))
}

async fn handshake(stream: &mut Stream, hello: &StreamHello) -> io::Result<()> {
    let mut request = PREFACE.to_vec();
    put_frame(&mut request, 0, |out| out.extend(hello.encode_to_vec()));
    stream.write_all(&request).await?;
    stream.flush().await?;

    // Compare each byte as it arrives, because another protocol's response may be shorter.
    for expected in PREFACE {
        if stream.read_u8().await? != *expected {
            return Err(io::Error::other("the response is not a link preface"));
        }
    }
    Ok(())
}

/// Writes the messages of an outbox to a link. The connection task and the Raft thread share it.
#[derive(Debug)]
pub(crate) struct Sender {
    outbox: Arc<Outbox>,
    counters: Arc<Counters>,
    /// Held only during non-blocking calls.
    socket: Mutex<Socket>,
    /// Tells the connection task that the socket has frames to flush.
    unflushed: Notify,
}

impl Sender {
    /// Sends messages until the link fails.
    pub(crate) async fn run(
        stream: Stream,
        outbox: Arc<Outbox>,
        counters: Arc<Counters>,
    ) -> io::Result<Infallible> {
        let socket = Socket { stream, frames: Vec::new(), written: 0, messages: Vec::new() };
        let socket = Mutex::new(socket);
        let sender = Arc::new(Sender { outbox, counters, socket, unflushed: Notify::new() });
        sender.outbox.set_link(&sender);

        tokio::select! {
            failed = sender.send_loop() => failed,
            failed = sender.ping_loop() => failed,
            failed = sender.pong_loop() => failed,
        }
    }

    /// Writes the urgent messages on the calling thread, unless the link is busy. Never blocks.
    pub(crate) fn send_inline(&self) {
        // With unflushed frames, the task may be waiting for the socket. A write would then replace
        // its waker.
        let socket = self.socket.try_lock().filter(|socket| socket.frames.is_empty());
        let Some(mut socket) = socket else { return };
        self.put_urgent(&mut socket);

        // The task repeats a failed write, and reports the error.
        let flushed = socket.poll_flush(&mut Context::from_waker(Waker::noop()));
        drop(socket);
        if !matches!(flushed, Poll::Ready(Ok(()))) {
            self.unflushed.notify_one();
        }
    }

    async fn send_loop(&self) -> io::Result<Infallible> {
        loop {
            tokio::select! {
                () = self.outbox.wait() => {}
                () = self.unflushed.notified() => {}
            }

            let mut bulk = self.take_bulk();
            let bulk_len = bulk.len() as u32;
            self.send(Bytes::new(), 0).await?;
            while !bulk.is_empty() {
                self.send(bulk.split_to(bulk.len().min(CHUNK_BYTES)), bulk_len).await?;
                yield_now().await;
            }
            self.outbox.finish_bulk();
        }
    }

    /// Writes the urgent messages, followed by a chunk of a bulk batch unless the chunk is empty.
    async fn send(&self, chunk: Bytes, bulk_len: u32) -> io::Result<()> {
        {
            let mut socket = self.socket.lock();
            self.put_urgent(&mut socket);
            if !chunk.is_empty() {
                put_frame(&mut socket.frames, bulk_len, |out| out.extend_from_slice(&chunk));
            }
        }
        poll_fn(|cx| self.socket.lock().poll_flush(cx)).await
    }

    fn put_urgent(&self, socket: &mut Socket) {
        let Socket { frames, messages, .. } = socket;
        self.outbox.take_urgent(messages);
        if !messages.is_empty() {
            put_frame(frames, 0, |out| wire::put_batch(messages, out, &self.counters));
        }
    }

    /// Encodes the next bulk batch, which may be empty.
    fn take_bulk(&self) -> Bytes {
        let mut messages = Vec::new();
        self.outbox.take_bulk(&mut messages);

        let mut payload = Vec::new();
        if !messages.is_empty() {
            wire::put_batch(&mut messages, &mut payload, &self.counters);
        }
        payload.into()
    }

    async fn ping_loop(&self) -> io::Result<Infallible> {
        loop {
            sleep(limits::TRANSPORT_PING_INTERVAL).await;
            put_frame(&mut self.socket.lock().frames, 0, |_| ());
            self.unflushed.notify_one();
        }
    }

    /// Fails once the receiver closes the link or stops responding to pings.
    async fn pong_loop(&self) -> io::Result<Infallible> {
        loop {
            let mut pong = [0];
            let mut pong = ReadBuf::new(&mut pong);
            let read =
                poll_fn(|cx| Pin::new(&mut self.socket.lock().stream).poll_read(cx, &mut pong));
            let read = timeout(2 * limits::TRANSPORT_PING_INTERVAL, read).await;
            read.map_err(|_| io::Error::other("the store does not respond to pings"))??;

            if pong.filled().is_empty() {
                return Err(io::Error::other("the store closed the connection"));
            }
        }
    }
}

/// A connection, and the frames that it has yet to write.
#[derive(Debug)]
struct Socket {
    stream: Stream,
    frames: Vec<u8>,
    /// The number of bytes of `frames` that the stream has accepted.
    written: usize,
    /// A buffer that is reused between batches.
    messages: Vec<StoreMessage>,
}

impl Socket {
    /// Writes all frames. They stay in `frames` until TLS has flushed them too.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut stream = Pin::new(&mut self.stream);
        while self.written < self.frames.len() {
            match ready!(stream.as_mut().poll_write(cx, &self.frames[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        ready!(stream.poll_flush(cx))?;

        self.frames.clear();
        self.frames.shrink_to(2 * CHUNK_BYTES);
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}
