//! Helpers for benchmarks that start their own server processes: port allocation, a data directory
//! check and log inspection.

use std::{fs, net::TcpListener, path::Path};

/// Returns `count` unused TCP ports. All listeners stay open until the last port is found, so the
/// ports are distinct.
pub(crate) fn free_ports(count: usize) -> std::io::Result<Vec<u16>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<_>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Prints a warning if `directory` is on tmpfs, where fsync is a no-op and results would be too
/// optimistic.
pub(crate) fn warn_if_in_memory(directory: &Path) {
    if runtime::platform::is_in_memory(directory) {
        eprintln!(
            "warning: {} is on tmpfs, where fsync is free; use --data-dir to choose a directory \
             on disk",
            directory.display()
        );
    }
}

/// Returns the last line of a log file, or a placeholder if the file is empty or unreadable.
pub(crate) fn last_line(log: &Path) -> String {
    let text =
        fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    text.lines().next_back().unwrap_or("no log output").to_owned()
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
