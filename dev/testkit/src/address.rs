//! Listen addresses that a concurrent test cannot take, even while their server is down.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpListener},
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::bail;
use tokio::net::TcpSocket;
use types::sync::Mutex;

/// Ports below the kernel's ephemeral range, which an outgoing connection cannot take.
const PORTS: Range<u16> = 20_000..32_000;

/// Returns a new loopback host, whose second octet is at least 128. The process ID separates it from
/// the hosts of other test binaries. Only Linux serves these addresses by default.
pub fn unique_loopback_host() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(1);
    let host = NEXT.fetch_add(1, Ordering::Relaxed);
    assert!(host < 255, "this process has used all of its loopback hosts");

    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{host}", high | 128)
}

/// Reserves a loopback address for as long as the returned socket exists. A server can listen on
/// the address, but the kernel does not assign its port to any other socket.
pub fn reserve_address() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.set_reuseaddr(true).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Returns a free address on 127.0.0.1 that this process has not returned before.
pub(crate) fn unused_address() -> anyhow::Result<String> {
    // A port also looks free while another test's node is down.
    static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

    for _ in 0..1000 {
        // Ports do not depend on a seed, so that runs with the same seed can execute concurrently.
        let port = fastrand::u16(PORTS);
        if TAKEN.lock().insert(port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(format!("127.0.0.1:{port}"));
        }
    }
    bail!("no free port in {PORTS:?}")
}
