//! Addresses of the configuration: in one form however they were typed, those of further stores, and what others dial.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use types::typed::{Address, address};

use super::Config;

impl Config {
    /// Leaves `HOST:PORT` of every address, also of those that were typed as URLs or several in one text. What is no address,
    /// or wants TLS where there are no certificates, stays as it is, for `validate.rs` to find.
    pub(super) fn tidy_addresses(&mut self) {
        let host_port = if self.security.ca_path.as_os_str().is_empty() {
            address::host_port
        } else {
            address::host_port_with_tls
        };
        // An IPv6 address has many spellings, and addresses are compared as strings.
        let tidy = |text: &str| {
            let text = host_port(text).unwrap_or(text);
            text.parse::<SocketAddr>().map_or_else(|_| text.to_owned(), |addr| addr.to_string())
        };
        for addr in [
            &mut self.server.addr,
            &mut self.server.advertise_addr,
            &mut self.server.status_addr,
            &mut self.scheduler.addr,
            &mut self.scheduler.advertise_addr,
        ] {
            *addr = tidy(addr.trim());
        }
        let scheduler = &mut self.scheduler;
        for list in [&mut scheduler.endpoints, &mut scheduler.initial_cluster, &mut scheduler.join]
        {
            *list = list.iter().flat_map(|text| address::several(text)).map(tidy).collect();
        }
    }

    /// The address that scheduler number `nth` of this process (from 0) advertises when it listens at `bound`.
    pub fn scheduler_address(&self, nth: usize, bound: SocketAddr) -> String {
        let scheduler = &self.scheduler;
        if !scheduler.advertise_addr.is_empty() {
            return advertised(&self::nth(&scheduler.advertise_addr, nth), bound);
        }
        let named = advertised(&as_configured(&scheduler.addr, bound), bound);
        // A scheduler may listen on a host name while the initial cluster lists its IP address.
        let is_listed = |address: &String| scheduler.initial_cluster.contains(address);
        Some(bound.to_string()).filter(|ip| is_listed(ip) && !is_listed(&named)).unwrap_or(named)
    }
}

/// The address `bound` of a socket that was opened for the setting `listen`, with the setting's host name if it has one.
/// Certificates are issued for the name, and the name may resolve to another IP address later.
pub fn as_configured(listen: &str, bound: SocketAddr) -> String {
    match listen.parse::<Address>() {
        Ok(listen) if listen.host.parse::<IpAddr>().is_err() && !bound.ip().is_unspecified() => {
            listen.with_port(bound.port()).to_string()
        }
        _ => bound.to_string(),
    }
}

/// The address of store or scheduler `nth` (from 0) where `addr` is that of the first: as many ports further. Port 0
/// and what is no address stay as they are.
pub(crate) fn nth(addr: &str, nth: usize) -> String {
    let Ok(first) = addr.parse::<Address>() else { return addr.to_owned() };
    match u16::try_from(nth).ok().and_then(|nth| first.port.checked_add(nth)) {
        Some(port) if first.port != 0 && 0 < nth => first.with_port(port).to_string(),
        _ => addr.to_owned(),
    }
}

/// What others dial, given the setting (`advertise-addr`) and the address that was bound: the setting if there is
/// one, with the bound port in place of port 0. A wildcard becomes the loopback address: nobody else could dial it.
pub fn advertised(configured: &str, bound: SocketAddr) -> String {
    let address = configured.parse().unwrap_or_else(|_| Address::from(bound));
    let port = if address.port == 0 { bound.port() } else { address.port };
    if address.is_wildcard() {
        let loopback: IpAddr = if address.host.contains(':') {
            Ipv6Addr::LOCALHOST.into()
        } else {
            Ipv4Addr::LOCALHOST.into()
        };
        return SocketAddr::new(loopback, port).to_string();
    }
    address.with_port(port).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_address_can_be_dialled() {
        let bound = "127.0.0.1:4321".parse().unwrap();
        assert_eq!(advertised("", bound), "127.0.0.1:4321");
        assert_eq!(advertised("10.0.0.5:20160", bound), "10.0.0.5:20160");
        assert_eq!(advertised("10.0.0.5:0", bound), "10.0.0.5:4321");
        assert_eq!(advertised("", "0.0.0.0:77".parse().unwrap()), "127.0.0.1:77");
        assert_eq!(advertised("", "[::]:77".parse().unwrap()), "[::1]:77");
    }

    #[test]
    fn a_scheduler_advertises_its_host_name() {
        let (mut config, bound) = (Config::default(), "10.0.0.5:4321".parse().unwrap());
        config.scheduler.addr = "pd-1.example:0".to_owned();
        assert_eq!(config.scheduler_address(0, bound), "pd-1.example:4321");
        config.scheduler.initial_cluster = vec!["10.0.0.5:4321".to_owned()];
        assert_eq!(config.scheduler_address(0, bound), "10.0.0.5:4321");
        config.scheduler.advertise_addr = "public.example:2379".to_owned();
        assert_eq!(config.scheduler_address(2, bound), "public.example:2381");
        assert_eq!(as_configured("[::1]:0", "[::1]:7".parse().unwrap()), "[::1]:7");
    }
}
