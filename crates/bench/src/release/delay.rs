//! A TCP proxy that adds latency without limiting bandwidth. It does not model TCP's own windows.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    time::{Instant, sleep_until},
};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 1024;

/// Forwards the connections of `listener` to `target`. Closes them while `target` is down.
pub(super) async fn proxy(listener: TcpListener, target: String, rtt: Duration) -> io::Result<()> {
    loop {
        let (inbound, _) = listener.accept().await?;
        let Ok(outbound) = TcpStream::connect(&target).await else { continue };
        inbound.set_nodelay(true)?;
        outbound.set_nodelay(true)?;

        let (from_client, to_client) = inbound.into_split();
        let (from_server, to_server) = outbound.into_split();
        tokio::spawn(forward(from_client, to_server, rtt / 2));
        tokio::spawn(forward(from_server, to_client, rtt / 2));
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    tokio::spawn(async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer).await
            && let Ok(slot) = sender.reserve().await
        {
            slot.send((Instant::now() + delay, buffer[..count].to_vec()));
        }
    });

    while let Some((due, chunk)) = in_flight.recv().await {
        sleep_until(due).await;
        to.write_all(&chunk).await?;
    }
    Ok(())
}
