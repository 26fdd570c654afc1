//! Detects the machine properties that defaults depend on: memory, IP addresses and CPU count.
//!
//! [`Machine::detect`] is the only part of configuration loading that inspects the machine.
//! Everything else takes a [`Machine`] as input, except for `persisted.rs`, which reads the data
//! directory. A property that cannot be detected is left unset and is never an error.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    num::NonZero,
};

use runtime::platform;

use super::ByteSize;

/// The detected properties of this machine. In `Machine::default()`, all properties are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The memory available to this process.
    pub memory: Option<ByteSize>,
    /// Whether `memory` is a cgroup limit instead of the machine's total memory.
    pub is_memory_limited: bool,
    /// The IPv4 address at which other machines can most likely reach this machine.
    pub address: Option<IpAddr>,
    /// The IPv6 address at which other machines can most likely reach this machine.
    pub ipv6_address: Option<IpAddr>,
    /// The host name.
    pub hostname: Option<String>,
    /// The number of CPUs available to this process, or 0 if unknown.
    pub processors: usize,
}

impl Machine {
    /// Inspects the machine. This takes well under a millisecond and sends no packets.
    pub fn detect() -> Machine {
        let (memory, is_memory_limited) =
            usable_memory(platform::physical_memory(), platform::cgroup_memory_limit());
        Machine {
            memory,
            is_memory_limited,
            address: likely_address(),
            ipv6_address: likely_ipv6_address(),
            hostname: platform::hostname(),
            processors: Machine::processors(),
        }
    }

    /// Returns the number of CPUs available to this process, or 0 if unknown.
    pub fn processors() -> usize {
        std::thread::available_parallelism().map_or(0, NonZero::get)
    }
}

/// Returns the machine's primary IPv4 address, which is the source address of the default route.
/// Without a default route, returns the source address for the first network in the routing table.
pub(super) fn likely_address() -> Option<IpAddr> {
    // This documentation address (RFC 5737) is never on a local network, so it selects the default
    // route.
    const REMOTE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let remote = std::iter::once(REMOTE).chain(neighbours(&routes));
    remote.map(|remote| SocketAddr::new(remote.into(), 9)).find_map(address_toward)
}

/// Returns the source address of the default IPv6 route. Link-local addresses are skipped, because
/// they are unusable without a zone ID.
pub(super) fn likely_ipv6_address() -> Option<IpAddr> {
    // A documentation address (RFC 3849), which selects the default route.
    const REMOTE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    address_toward(SocketAddr::new(REMOTE.into(), 9)).filter(|ip| !is_link_local(ip))
}

/// Returns one address in each network listed in `/proc/net/route`.
fn neighbours(routes: &str) -> impl Iterator<Item = Ipv4Addr> {
    // The second column is the destination network, printed as a hexadecimal `u32` in native byte
    // order.
    let destinations = routes.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1));
    let networks = destinations.filter_map(|text| u32::from_str_radix(text, 16).ok());
    networks.filter(|network| *network != 0).map(|network| {
        let [a, b, c, d] = network.to_ne_bytes();
        Ipv4Addr::new(a, b, c, d | 1)
    })
}

/// Returns the local source address for packets to `remote`, or `None` if there is no route or the
/// source is a loopback address. Connecting a UDP socket only selects a route and sends nothing.
pub(super) fn address_toward(remote: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then_some(address)
}

/// Returns the usable memory, which is the smaller of the machine's memory and the cgroup limit.
/// The boolean is true if the cgroup limit is the smaller value.
fn usable_memory(total: Option<u64>, limit: Option<u64>) -> (Option<ByteSize>, bool) {
    let limit = limit.filter(|limit| total.is_none_or(|total| *limit < total));
    (limit.or(total).map(ByteSize), limit.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_networks_without_default_route() {
        let table = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n\
                     eth0\t00000000\t0100A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                     eth1\tDESTINATION\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let network = format!("{:08X}", u32::from_ne_bytes([10, 78, 0, 0]));
        let found: Vec<_> = neighbours(&table.replace("DESTINATION", &network)).collect();
        assert_eq!(found, [Ipv4Addr::new(10, 78, 0, 1)]);
        assert_eq!(neighbours("").count(), 0);
    }

    #[test]
    fn cgroup_limit_applies_only_below_total_memory() {
        assert_eq!(usable_memory(None, None), (None, false));
        assert_eq!(usable_memory(Some(8), None), (Some(ByteSize(8)), false));
        assert_eq!(usable_memory(Some(8), Some(1)), (Some(ByteSize(1)), true));
        assert_eq!(usable_memory(Some(8), Some(u64::MAX)), (Some(ByteSize(8)), false));
    }
}
