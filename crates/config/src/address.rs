//! Normalizes the addresses in the configuration. Also derives the advertised addresses, and the
//! addresses of additional servers in the same process.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use types::parse::{Address, address};

use super::Config;

impl Config {
    /// Normalizes every address to `HOST:PORT`, stripping URL schemes and splitting strings that
    /// hold several addresses. An invalid address is left unchanged for `validate.rs` to report. An
    /// `https` URL is invalid if no certificates are configured.
    pub(super) fn normalize_addresses(&mut self) {
        let host_port = if self.security.ca_path.as_os_str().is_empty() {
            address::host_port
        } else {
            address::host_port_with_tls
        };
        // Canonicalize IPv6 addresses, because addresses are compared as strings.
        let normalize = |text: &str| {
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
            *addr = normalize(addr.trim());
        }

        let scheduler = &mut self.scheduler;
        for list in [&mut scheduler.endpoints, &mut scheduler.initial_cluster, &mut scheduler.join]
        {
            *list = list.iter().flat_map(|text| address::split_list(text)).map(normalize).collect();
        }
    }

    /// Returns the address that the `nth` (0-based) scheduler member in this process advertises
    /// when it is bound to `bound`.
    pub fn scheduler_address(&self, nth: usize, bound: SocketAddr) -> String {
        let scheduler = &self.scheduler;
        if !scheduler.advertise_addr.is_empty() {
            return advertised(&self::nth(&scheduler.advertise_addr, nth), bound);
        }
        let named = advertised(&as_configured(&scheduler.addr, bound), bound);
        // A scheduler may listen on a host name while `initial-cluster` lists its IP address.
        let is_listed = |address: &String| scheduler.initial_cluster.contains(address);
        Some(bound.to_string()).filter(|ip| is_listed(ip) && !is_listed(&named)).unwrap_or(named)
    }
}

/// Returns `bound` as a string. If the `listen` setting has a host name, that name replaces the IP
/// address. The name is preferred because certificates are issued for it, and because it may later
/// resolve to a different IP address.
pub fn as_configured(listen: &str, bound: SocketAddr) -> String {
    match listen.parse::<Address>() {
        Ok(listen) if listen.host.parse::<IpAddr>().is_err() && !bound.ip().is_unspecified() => {
            listen.with_port(bound.port()).to_string()
        }
        _ => bound.to_string(),
    }
}

/// Returns the address of the `nth` (0-based) store or scheduler member by adding `nth` to the port
/// of `addr`. Malformed addresses and those with port 0 are returned unchanged.
pub(crate) fn nth(addr: &str, nth: usize) -> String {
    let Ok(first) = addr.parse::<Address>() else { return addr.to_owned() };
    match u16::try_from(nth).ok().and_then(|nth| first.port.checked_add(nth)) {
        Some(port) if first.port != 0 && nth > 0 => first.with_port(port).to_string(),
        _ => addr.to_owned(),
    }
}

/// Returns the address to advertise. This is `configured` (the value of an `advertise-addr`
/// setting), or `bound` if `configured` is empty. Port 0 is replaced with the bound port. A
/// wildcard host cannot be dialled, so it is replaced with the loopback address.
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
    fn advertised_address_is_dialable() {
        let bound = "127.0.0.1:4321".parse().unwrap();
        assert_eq!(advertised("", bound), "127.0.0.1:4321");
        assert_eq!(advertised("10.0.0.5:20160", bound), "10.0.0.5:20160");
        assert_eq!(advertised("10.0.0.5:0", bound), "10.0.0.5:4321");
        assert_eq!(advertised("", "0.0.0.0:77".parse().unwrap()), "127.0.0.1:77");
        assert_eq!(advertised("", "[::]:77".parse().unwrap()), "[::1]:77");
    }

    #[test]
    fn scheduler_advertises_host_name() {
        let mut config = Config::default();
        let bound = "10.0.0.5:4321".parse().unwrap();
        config.scheduler.addr = "pd-1.example:0".to_owned();
        assert_eq!(config.scheduler_address(0, bound), "pd-1.example:4321");
        config.scheduler.initial_cluster = vec!["10.0.0.5:4321".to_owned()];
        assert_eq!(config.scheduler_address(0, bound), "10.0.0.5:4321");
        config.scheduler.advertise_addr = "public.example:2379".to_owned();
        assert_eq!(config.scheduler_address(2, bound), "public.example:2381");
        assert_eq!(as_configured("[::1]:0", "[::1]:7".parse().unwrap()), "[::1]:7");
    }
}
