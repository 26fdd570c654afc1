//! Finds the PID and name of the process that listens on a port, for "address in use" errors.
//!
//! The lookup reads `/proc`. It first finds the inode of the listening socket, and then the process
//! that has this inode open. The lookup fails on systems without `/proc`, or if the process belongs
//! to another user.

use std::{
    fmt, fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

/// The process that owns a listening socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pid: u32,
    name: String,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pid {} ({})", self.pid, self.name)
    }
}

/// Returns the process that listens on `addr`, or on the wildcard address with the same port.
pub(super) fn owner(addr: SocketAddr) -> Option<Owner> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"];
    let inodes: Vec<String> = tables
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| listening_inodes(&table, addr))
        .collect();
    let links: Vec<String> = inodes.iter().map(|inode| format!("socket:[{inode}]")).collect();
    if links.is_empty() {
        return None;
    }

    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        if !has_open_file(&process.path(), &links) {
            return None;
        }
        let name = fs::read_to_string(process.path().join("comm"));
        Some(Owner { pid, name: name.as_deref().map_or("unknown", str::trim).to_owned() })
    })
}

/// Returns the default store address beside `endpoint`, if `endpoint` is the default scheduler port
/// of this machine, and a `tinykv-server` listens on that address.
pub(super) fn course_store(endpoint: &str) -> Option<SocketAddr> {
    let scheduler = endpoint.parse::<SocketAddr>().ok()?;
    let store = SocketAddr::new(scheduler.ip(), 20160);
    let is_default = scheduler.ip().is_loopback() && scheduler.port() == 2379;
    (is_default && owner(store)?.name == "tinykv-server").then_some(store)
}

/// Returns whether a file descriptor in the `/proc` directory `process` links to one of `targets`.
fn has_open_file(process: &Path, targets: &[String]) -> bool {
    let Ok(files) = fs::read_dir(process.join("fd")) else { return false };
    let mut links = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    links.any(|link| targets.iter().any(|target| link == Path::new(target)))
}

/// Parses a `/proc/net/tcp` table, and returns the inodes of the listening sockets whose address
/// conflicts with `addr`.
fn listening_inodes(table: &str, addr: SocketAddr) -> Vec<String> {
    const LISTEN: &str = "0A";
    table
        .lines()
        .skip(1)
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let local = fields.get(1)?;
            let state = fields.get(3)?;
            let inode = fields.get(9)?;
            let local = parse_address(local)?;
            let same_host = local.ip() == addr.ip()
                || local.ip().is_unspecified()
                || addr.ip().is_unspecified();
            (*state == LISTEN && local.port() == addr.port() && same_host)
                .then(|| (*inode).to_owned())
        })
        .collect()
}

/// Parses a `/proc/net/tcp` address such as `0100007F:094B`. The IP address consists of 32-bit
/// words in native byte order, and the port is a hexadecimal number.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let words: Vec<[u8; 4]> = ip
        .as_bytes()
        .chunks(8)
        .map(|word| {
            Some(u32::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes())
        })
        .collect::<Option<_>>()?;
    let ip: IpAddr = match words.as_slice() {
        [word] => Ipv4Addr::from(*word).into(),
        [_, _, _, _] => Ipv6Addr::from(<[u8; 16]>::try_from(words.concat()).ok()?).to_canonical(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const HEADER: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  \
         timeout inode\n";

    #[test]
    #[cfg(target_endian = "little")]
    fn finds_listening_sockets_by_address() {
        let table = format!(
            "{HEADER}   0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000  \
             1000        0 111 1\n   1: 0100007F:094B 0100007F:8000 01 00000000:00000000 \
             00:00000000 00000000  1000        0 222 1\n   2: 00000000:4EC0 00000000:0000 0A \
             00000000:00000000 00:00000000 00000000  1000        0 333 1\n"
        );
        let inodes = |addr: &str| listening_inodes(&table, addr.parse().unwrap());
        assert_eq!(inodes("127.0.0.1:2379"), ["111"]);
        assert_eq!(inodes("0.0.0.0:2379"), ["111"]);
        assert_eq!(inodes("127.0.0.1:20160"), ["333"]);
        assert!(inodes("127.0.0.2:2379").is_empty() && inodes("127.0.0.1:1").is_empty());
        let loopback = "00000000000000000000000001000000:094B";
        assert_eq!(parse_address(loopback), Some("[::1]:2379".parse().unwrap()));
    }

    #[test]
    fn finds_own_process_as_port_owner() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = owner(listener.local_addr().unwrap()).unwrap();
        assert_eq!(found.pid, std::process::id());
        assert!(!found.name.is_empty());
    }
}
