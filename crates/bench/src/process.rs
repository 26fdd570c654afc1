//! Reads process resource usage from `/proc`, and finds the process that listens on a port.
//!
//! CPU time has a resolution of 10 ms, which is enough for windows of several seconds. All
//! functions are best effort. They return `None` if a process has exited, runs on another machine
//! or belongs to another user. The report then shows the value as unknown.

use std::{
    fs,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    time::Duration,
};

use listeners::{Listener, SocketState};

/// The resource usage of one or more processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User plus system CPU time.
    pub cpu: Duration,
    /// Bytes written to disk, or `None` if the kernel does not report them.
    pub written_bytes: Option<u64>,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

impl ResourceUsage {
    /// Returns the usage between two samples. Resident memory is taken from the later sample.
    pub fn between(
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
pub fn usage(pids: &[u32]) -> Option<ResourceUsage> {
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

/// Returns the sum of the processes' peak resident memory, or `None` if `pids` is empty or any
/// process cannot be read.
pub fn peak_bytes(pids: &[u32]) -> Option<u64> {
    let peak = |pid| parse_kib(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "VmHWM:");
    let peaks: Option<Vec<u64>> = pids.iter().map(peak).collect();
    peaks.filter(|peaks| !peaks.is_empty()).map(|peaks| peaks.iter().sum())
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

/// Returns the PIDs of the local processes that listen on `addresses` (host:port), or `None` unless
/// all of them are visible. Never returns the load generator's own PID, because its usage is already
/// reported as client usage.
pub(crate) fn listener_pids(addresses: &[String]) -> Option<Vec<u32>> {
    let mut listeners = listeners::get_all().ok()?;
    listeners.retain(|it| it.state == SocketState::Listen && it.process.pid != std::process::id());

    // A host name may resolve to several addresses, and the server may listen on only one of them.
    let pid_of = |address: &String| {
        let mut local = address.to_socket_addrs().ok()?.filter(|address| is_local(address.ip()));
        let listener = local.find_map(|address| listeners.iter().find(|it| accepts(it, address)));
        Some(listener?.process.pid)
    };
    addresses.iter().map(pid_of).collect()
}

/// Returns true if `listener` is bound to `address`, or to the wildcard address with the same port.
fn accepts(listener: &Listener, address: SocketAddr) -> bool {
    let ip = listener.socket.ip().to_canonical();
    listener.socket.port() == address.port()
        && (ip.is_unspecified() || ip == address.ip().to_canonical())
}

/// Returns true if `ip` belongs to this machine. Tests this by binding a socket to the address.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{
        net::TcpListener,
        os::fd::OwnedFd,
        process::{Command, Stdio},
    };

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
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn listener_is_found_by_its_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let find = |host: &str| listener_pids(&[format!("{host}:{port}")]);
        assert_eq!(find("127.0.0.1"), None, "the load generator should not be a server");

        // The child keeps the socket as its standard output, and waits for input.
        let socket = OwnedFd::from(listener);
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(socket).spawn().unwrap();
        assert_eq!(find("127.0.0.1"), Some(vec![child.id()]));
        assert_eq!(find("127.0.0.2"), None);
        child.wait().unwrap();
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn only_existing_processes_are_readable() {
        let own_usage = usage(&[std::process::id()]).unwrap();
        assert!(own_usage.resident_bytes > 100_000);
        assert!(peak_bytes(&[std::process::id()]) > Some(100_000));
        assert_eq!((peak_bytes(&[]), peak_bytes(&[u32::MAX])), (None, None));
        assert_eq!(usage(&[]), None);
        assert_eq!(usage(&[u32::MAX]), None);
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
