//! What benchmarks need to start servers of their own: ports, the disk that they are on, and their last words.

use std::{fs, net::TcpListener, path::Path};

/// Ports that nobody listens on. All are held until all are found, so that none comes twice.
pub(crate) fn free_ports(count: usize) -> std::io::Result<Vec<u16>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<_>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// In a file system in memory syncs cost nothing: figures would flatter who is there.
pub(crate) fn warn_if_in_memory(folder: &Path) {
    const TMPFS: i64 = 0x0102_1994;
    if rustix::fs::statfs(folder).is_ok_and(|stat| stat.f_type == TMPFS) {
        eprintln!(
            "warning: {} lies in memory, where syncs cost nothing: choose --data-dir",
            folder.display()
        );
    }
}

/// The last line of a log.
pub(crate) fn last_line(log: &Path) -> String {
    let text =
        fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    text.lines().next_back().unwrap_or("it said nothing").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_distinct() {
        let mut ports = free_ports(8).unwrap();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 8);
    }
}
