//! Finds the process that listens on a port, for "address in use" errors and for a waiting
//! `tinykv-server`. The lookup cannot see the processes of other users.

use std::net::SocketAddr;

use listeners::{Process, SocketState};

/// Returns the process whose listening socket conflicts with `addr`.
pub(super) fn owner(addr: SocketAddr) -> Option<Process> {
    let conflicts = |socket: SocketAddr| {
        let ip = socket.ip().to_canonical();
        let is_same_host = ip == addr.ip() || ip.is_unspecified() || addr.ip().is_unspecified();
        is_same_host && socket.port() == addr.port()
    };

    let sockets = listeners::get_all()
        .inspect_err(|error| tracing::debug!(%error, "cannot list the listening sockets"))
        .ok()?;
    sockets
        .into_iter()
        .find(|it| it.state == SocketState::Listen && conflicts(it.socket))
        .map(|it| it.process)
}

/// Returns the default store address beside `endpoint`, if `endpoint` is the default scheduler port
/// of this machine, and a `tinykv-server` listens on that address.
pub(super) fn course_store(endpoint: &str) -> Option<SocketAddr> {
    let scheduler = endpoint.parse::<SocketAddr>().ok()?;
    let store = SocketAddr::new(scheduler.ip(), 20160);
    let is_default = scheduler.ip().is_loopback() && scheduler.port() == 2379;
    (is_default && owner(store)?.name == "tinykv-server").then_some(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_found_by_its_address_and_by_the_wildcard() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let pid = |ip: [u8; 4]| owner((ip, port).into()).map(|process| process.pid);

        assert_eq!(pid([127, 0, 0, 1]), Some(std::process::id()));
        assert_eq!(pid([0, 0, 0, 0]), Some(std::process::id()));
        assert_eq!(pid([192, 0, 2, 1]), None);
    }
}
