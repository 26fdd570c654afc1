//! Reads process resource usage from `/proc`, and finds the process that listens on a port.
//!
//! CPU time has a resolution of 10 ms, which is enough for windows of several seconds. All
//! functions are best effort. They return `None` if a process has exited, runs on another machine
//! or belongs to another user. The report then shows the value as unknown.

use std::{
    fs,
    net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket},
    str::FromStr,
    time::Duration,
};

/// The resource usage of one or more processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// User plus system CPU time.
    pub(crate) cpu: Duration,
    /// Bytes written to disk, or `None` if the kernel does not report them.
    pub(crate) written_bytes: Option<u64>,
    /// Resident memory in bytes.
    pub(crate) resident_bytes: u64,
}

impl ResourceUsage {
    /// Returns the usage between two samples. Resident memory is taken from the later sample.
    pub(crate) fn between(
        before: Option<ResourceUsage>,
        after: Option<ResourceUsage>,
    ) -> Option<ResourceUsage> {
        let before = before?;
        let after = after?;
        Some(ResourceUsage {
            cpu: after.cpu.saturating_sub(before.cpu),
            written_bytes: Option::zip(before.written_bytes, after.written_bytes)
                .map(|(before, after)| after.saturating_sub(before)),
            resident_bytes: after.resident_bytes,
        })
    }
}

/// The CPU time ticks per second in `/proc` (`USER_HZ`), a fixed part of the kernel ABI on all
/// current architectures.
const TICKS_PER_SECOND: u64 = 100;

/// Returns the combined usage of the processes, or `None` if `pids` is empty or any process cannot
/// be read.
pub(crate) fn usage(pids: &[u32]) -> Option<ResourceUsage> {
    let read = |pid, file| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let mut sum = ResourceUsage { written_bytes: Some(0), ..ResourceUsage::default() };
    for pid in pids {
        let ticks = parse_cpu_ticks(&read(pid, "stat")?)?;
        sum.cpu += Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND);
        sum.resident_bytes += parse_resident_bytes(&read(pid, "status")?)?;
        let written = read(pid, "io").and_then(|io| parse_written_bytes(&io));
        sum.written_bytes =
            Option::zip(sum.written_bytes, written).map(|(sum, written)| sum + written);
    }
    (!pids.is_empty()).then_some(sum)
}

/// Returns the sum of the processes' peak resident memory since they started or since the last
/// [`reset_peak`]. Returns `None` if `pids` is empty or any process cannot be read.
pub(crate) fn peak_bytes(pids: &[u32]) -> Option<u64> {
    let peak = |pid| parse_kib(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "VmHWM:");
    let peaks: Option<Vec<u64>> = pids.iter().map(peak).collect();
    peaks.filter(|peaks| !peaks.is_empty()).map(|peaks| peaks.iter().sum())
}

/// Resets the processes' peak resident memory. Has no effect on processes owned by another user.
pub(crate) fn reset_peak(pids: &[u32]) {
    /// The command that resets the peak RSS. See `/proc/pid/clear_refs` in proc(5).
    const PEAK: &str = "5";
    for pid in pids {
        let _ = fs::write(format!("/proc/{pid}/clear_refs"), PEAK);
    }
}

/// Parses user plus system CPU ticks from `/proc/PID/stat`.
fn parse_cpu_ticks(text: &str) -> Option<u64> {
    // The second field is the command name in parentheses, which may itself contain spaces and
    // parentheses.
    let fields: Vec<&str> = text.get(text.rfind(')')? + 1..)?.split_ascii_whitespace().collect();
    // `fields` starts at field 3 in the numbering of proc(5). Fields 14 and 15 are utime and stime.
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    Some(field(14)? + field(15)?)
}

/// Parses resident memory from `/proc/PID/status`.
fn parse_resident_bytes(text: &str) -> Option<u64> {
    parse_kib(text, "VmRSS:")
}

fn parse_kib(text: &str, name: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(name))?;
    kib.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kib| kib << 10)
}

fn parse_written_bytes(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.trim().parse().ok()
}

/// System-wide CPU time, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MachineTicks {
    total: u64,
    stolen: u64,
}

impl MachineTicks {
    /// Reads the CPU ticks accumulated since boot.
    pub(crate) fn read() -> Option<MachineTicks> {
        MachineTicks::parse(&fs::read_to_string("/proc/stat").ok()?)
    }

    fn parse(text: &str) -> Option<MachineTicks> {
        let line = text.lines().find_map(|line| line.strip_prefix("cpu "))?;
        let fields: Vec<u64> =
            line.split_ascii_whitespace().map_while(|field| field.parse().ok()).collect();
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal. The guest fields
        // that follow are already included in user time.
        Some(MachineTicks { total: fields.get(..8)?.iter().sum(), stolen: fields[7] })
    }

    /// Returns the percentage of CPU time stolen by other virtual machines between two samples.
    pub(crate) fn steal_percent(
        before: Option<MachineTicks>,
        after: Option<MachineTicks>,
    ) -> Option<f64> {
        let before = before?;
        let after = after?;
        let total = after.total.checked_sub(before.total).filter(|total| *total > 0)?;
        Some(after.stolen.saturating_sub(before.stolen) as f64 / total as f64 * 100.0)
    }
}

/// Returns the PID of the local process that listens on `address` (host:port), or `None` if the
/// listener is remote or not visible. Never returns the load generator's own PID, because its usage
/// is already reported as client usage.
pub(crate) fn listener_pid(address: &str) -> Option<u32> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| fs::read_to_string(file).ok());
    // A host name may resolve to several addresses, and the server may listen on only one of them.
    let inode = resolve(address).filter(|address| is_local(address.ip())).find_map(|address| {
        tables.iter().flatten().find_map(|table| listening_inode(table, address))
    })?;
    let target = format!("socket:[{inode}]");
    let pids = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| *pid != std::process::id()).find(|pid| {
        let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
        files.flatten().any(|file| {
            fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == target.as_str())
        })
    })
}

fn resolve(address: &str) -> impl Iterator<Item = SocketAddr> {
    std::net::ToSocketAddrs::to_socket_addrs(address).into_iter().flatten()
}

/// Returns true if `ip` belongs to this machine. Tests this by binding a socket to the address.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok()
}

/// Returns the inode of the socket that listens on `address`, or on the wildcard address with the
/// same port. `table` is the content of `/proc/net/tcp` or `/proc/net/tcp6`.
fn listening_inode(table: &str, address: SocketAddr) -> Option<u64> {
    const LISTEN: &str = "0A";
    table.lines().skip(1).find_map(|line| {
        // Columns: sl local_address rem_address st tx:rx tr:when retrnsmt uid timeout inode
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        if *fields.get(3)? != LISTEN {
            return None;
        }
        let (ip, port) = fields.get(1)?.split_once(':')?;
        let ip = parse_proc_ip(ip)?;
        let port = u16::from_str_radix(port, 16).ok()?;
        let matches =
            port == address.port() && (ip.is_unspecified() || ip == address.ip().to_canonical());
        matches.then(|| u64::from_str(fields.get(9)?).ok())?
    })
}

/// Parses an IP address from `/proc/net/tcp`, where it is printed as hexadecimal 32-bit words in
/// host byte order.
fn parse_proc_ip(text: &str) -> Option<IpAddr> {
    let words: Option<Vec<u32>> = (0..text.len() / 8)
        .map(|word| {
            Some(u32::from_be(u32::from_str_radix(text.get(word * 8..word * 8 + 8)?, 16).ok()?))
        })
        .collect();
    match words?[..] {
        [word] => Some(IpAddr::V4(word.into())),
        [a, b, c, d] => {
            let bits = [a, b, c, d].into_iter().fold(0, |bits, word| bits << 32 | u128::from(word));
            Some(IpAddr::V6(Ipv6Addr::from(bits)).to_canonical())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn stat_parser_handles_unusual_command_names() {
        let tail = "S 1 1 1 0 -1 4194560 500 0 3 0 120 34 0 0 20 0 9 0 100 1000000 4096 \
             18446744073709551615 1";
        for name in ["etcd", "a b", "x) R (y"] {
            assert_eq!(parse_cpu_ticks(&format!("4242 ({name}) {tail}")), Some(154));
        }
        assert_eq!(parse_cpu_ticks("4242 (cut"), None);
        assert_eq!(parse_cpu_ticks("4242 (cut) S 1 2"), None);
    }

    #[test]
    fn resident_memory_is_parsed_as_kib() {
        let status = "Name:\tetcd\nVmHWM:\t   99 kB\nVmRSS:\t   12 kB\nThreads:\t9\n";
        assert_eq!(parse_resident_bytes(status), Some(12 << 10));
        assert_eq!(parse_kib(status, "VmHWM:"), Some(99 << 10));
        assert_eq!(parse_resident_bytes("Name:\tkthread\n"), None);
    }

    #[test]
    fn written_bytes_come_from_write_bytes_field() {
        let io = "rchar: 1\n\
             wchar: 2\n\
             syscr: 3\n\
             syscw: 4\n\
             read_bytes: 5\n\
             write_bytes: 678\n\
             cancelled_write_bytes: 9\n";
        assert_eq!(parse_written_bytes(io), Some(678));
        assert_eq!(parse_written_bytes(""), None);
    }

    #[test]
    fn steal_is_a_percentage_of_total_cpu_time() {
        let before =
            MachineTicks::parse("cpu  100 0 100 800 0 0 0 10 50 0\ncpu0 1 2 3 4 5 6 7 8\n");
        let after = MachineTicks::parse("cpu  150 0 130 900 5 5 0 20 70 0\n");
        assert_eq!(before, Some(MachineTicks { total: 1_010, stolen: 10 }));
        assert_eq!(MachineTicks::steal_percent(before, after), Some(5.0));
        assert_eq!(MachineTicks::steal_percent(before, before), None);
        assert_eq!(MachineTicks::parse("cpu  1 2 3\n"), None);
    }

    #[test]
    fn listening_sockets_are_found_by_address_and_by_wildcard() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  \
             timeout inode\n\
             0: 0100007F:4EC0 00000000:0000 0A 00000000:00000000 00:00000000 00000000 1000 0 111 \
             1 0 100 0 0 10 0\n\
             1: 0100007F:4EC0 0100007F:9999 01 00000000:00000000 00:00000000 00000000 1000 0 222 \
             1 0 100 0 0 10 0\n\
             2: 00000000:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000 1000 0 333 \
             1 0 100 0 0 10 0\n";
        let inode = |address: &str| listening_inode(table, address.parse().unwrap());
        assert_eq!(inode("127.0.0.1:20160"), Some(111));
        assert_eq!(inode("127.0.0.2:20160"), None);
        assert_eq!(inode("127.0.0.2:2379"), Some(333));
        assert_eq!(
            inode("127.0.0.1:39321"),
            None,
            "a remote port should not match a listening socket"
        );
    }

    #[test]
    fn proc_addresses_are_parsed_in_host_byte_order() {
        assert_eq!(parse_proc_ip("0100007F"), Some("127.0.0.1".parse().unwrap()));
        assert_eq!(parse_proc_ip("00000000000000000000000001000000"), Some("::1".parse().unwrap()));
        assert_eq!(
            parse_proc_ip("0000000000000000FFFF00000100007F"),
            Some("127.0.0.1".parse().unwrap())
        );
        assert_eq!(parse_proc_ip("01"), None);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn own_process_is_readable_but_never_a_server() {
        let own_usage = usage(&[std::process::id()]).unwrap();
        assert!(own_usage.resident_bytes > 100_000);
        assert!(peak_bytes(&[std::process::id()]) > Some(100_000));
        assert_eq!((peak_bytes(&[]), peak_bytes(&[u32::MAX])), (None, None));
        assert_eq!(usage(&[]), None);
        assert_eq!(usage(&[u32::MAX]), None);
        let listening = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(listener_pid(&listening.local_addr().unwrap().to_string()), None);
    }

    #[test]
    fn usage_between_subtracts_counters_and_keeps_latest_memory() {
        let reading = |cpu, written, resident_bytes| {
            Some(ResourceUsage {
                cpu: Duration::from_millis(cpu),
                written_bytes: written,
                resident_bytes,
            })
        };
        let expected = reading(50, Some(900), 7);
        assert_eq!(
            ResourceUsage::between(reading(100, Some(100), 9), reading(150, Some(1_000), 7)),
            expected
        );
        assert_eq!(
            ResourceUsage::between(reading(100, None, 9), reading(150, Some(1), 7)),
            reading(50, None, 7)
        );
        assert_eq!(ResourceUsage::between(None, expected), None);
    }
}
