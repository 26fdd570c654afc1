//! Listen addresses that a concurrent cluster cannot take, even while their server is down.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    ops::Range,
    sync::Mutex,
};

use anyhow::Context;
use tokio::net::TcpSocket;

/// Ports below the kernel's ephemeral range, which an outgoing connection cannot take. They are
/// also below the default ports of stores.
const PORTS: Range<u16> = 10_000..20_000;

/// The number of ports that a process reserves with one file descriptor.
const BLOCK_SIZE: u16 = 100;

/// Consecutive TCP ports that belong to this process until it exits.
struct Block {
    /// A UDP socket on the first port keeps other processes out of the block. A TCP socket would
    /// not do, because only Linux lets a server listen on a port that is already bound.
    _lock: UdpSocket,
    unused: Range<u16>,
}

/// Returns a free address on 127.0.0.1 that no other caller in any running process has received.
pub fn unused_address() -> anyhow::Result<SocketAddr> {
    static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());

    let mut blocks = BLOCKS.lock().expect("the allocation should not panic");
    loop {
        let Some(port) = blocks.last_mut().and_then(|block| block.unused.next()) else {
            blocks.push(reserve_block().with_context(|| format!("no free port in {PORTS:?}"))?);
            continue;
        };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if is_free(address)? {
            return Ok(address);
        }
    }
}

fn reserve_block() -> Option<Block> {
    // Vary the first choice, because the orphans of a killed process may still use its ports.
    let mut starts = Vec::from_iter(PORTS.step_by(BLOCK_SIZE.into()));
    let first = std::process::id() as usize % starts.len();
    starts.rotate_left(first);

    starts.into_iter().find_map(|start| {
        let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, start)).ok()?;
        Some(Block { _lock: lock, unused: start..start + BLOCK_SIZE })
    })
}

/// The probe does not listen. A child that another thread forks would keep a listener alive until
/// its `exec`, and the caller's server could then fail to bind.
fn is_free(address: SocketAddr) -> io::Result<bool> {
    let probe = TcpSocket::new_v4()?;
    probe.set_reuseaddr(true)?;
    Ok(probe.bind(address).is_ok())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::TcpListener};

    use super::*;

    #[test]
    fn addresses_are_distinct_across_blocks_and_accept_a_listener() {
        let addresses = BTreeSet::from_iter((0..250).map(|_| unused_address().unwrap()));
        assert_eq!(addresses.len(), 250);

        let listener = TcpListener::bind(addresses.first().unwrap()).unwrap();
        assert!(!is_free(listener.local_addr().unwrap()).unwrap());
    }
}
