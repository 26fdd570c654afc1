//! Determines the address that a store advertises, from its settings or the machine's routes.

use std::net::SocketAddr;

use super::{
    Address, Config, advertised, as_configured,
    machine::{address_toward, likely_address, likely_ipv6_address},
};

/// Returns the address to advertise for a store that is bound to `bound`. The candidates, in order
/// of preference, are:
///
/// 1. `server.advertise-addr`, if set.
/// 2. The listen address, unless it is a wildcard.
/// 3. The source address of the route to the scheduler, since the other stores are likely on the
///    scheduler's network.
/// 4. The machine's primary address, e.g. if the scheduler runs on the same machine.
/// 5. The loopback address, if there is no network.
pub async fn reachable_address(config: &Config, bound: SocketAddr) -> String {
    if !config.server.advertise_addr.is_empty() {
        return advertised(&config.server.advertise_addr, bound);
    }
    if !bound.ip().is_unspecified() {
        return advertised(&as_configured(&config.server.addr, bound), bound);
    }

    // For a wildcard listener, prefer the local address that routes to a scheduler.
    let mut remote = Vec::new();
    for endpoint in &config.scheduler.endpoints {
        // Ignore DNS errors here. They are reported when the store dials the endpoint.
        remote.extend(tokio::net::lookup_host(endpoint).await.into_iter().flatten());
    }

    // An IPv6 socket accepts both IPv4 and IPv6 connections.
    let mut remote = remote.into_iter().filter(|remote| bound.is_ipv6() || remote.is_ipv4());
    let likely_ipv6 = || bound.is_ipv6().then(likely_ipv6_address).flatten();
    match remote.find_map(address_toward).or_else(likely_address).or_else(likely_ipv6) {
        Some(ip) => SocketAddr::new(ip, bound.port()).to_string(),
        None => advertised("", bound),
    }
}

/// Returns the status address to advertise for a store that advertises `store_address`. A wildcard
/// gets the host of that address, which the store's certificate covers.
pub fn status_address(config: &Config, store_address: &str, bound: SocketAddr) -> String {
    match store_address.parse::<Address>() {
        Ok(store) if bound.ip().is_unspecified() => store.with_port(bound.port()).to_string(),
        _ => advertised(&as_configured(&config.server.status_addr, bound), bound),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn store_advertises_configured_or_listen_address() {
        let mut config = Config::default();
        let bound = "127.0.0.1:7".parse().unwrap();
        let wildcard = "0.0.0.0:7".parse::<SocketAddr>().unwrap();
        assert_eq!(reachable_address(&config, bound).await, "127.0.0.1:7");
        config.server.addr = "store-1.example:0".to_owned();
        assert_eq!(reachable_address(&config, bound).await, "store-1.example:7");
        config.server.advertise_addr = "10.0.0.5:0".to_owned();
        assert_eq!(reachable_address(&config, wildcard).await, "10.0.0.5:7");
    }

    #[test]
    fn wildcard_status_address_gets_the_host_of_the_store() {
        for (store, bound, expected) in [
            ("store-1:1", "0.0.0.0:2", "store-1:2"),
            ("[fd00::1]:1", "[::]:2", "[fd00::1]:2"),
            ("store-1:1", "127.0.0.1:2", "127.0.0.1:2"),
        ] {
            assert_eq!(status_address(&Config::default(), store, bound.parse().unwrap()), expected);
        }
    }

    #[tokio::test]
    async fn store_never_advertises_wildcard_address() {
        let found = reachable_address(&Config::default(), "0.0.0.0:7".parse().unwrap()).await;
        let found: SocketAddr = found.parse().unwrap();
        assert!(!found.ip().is_unspecified() && found.port() == 7, "{found}");
    }
}
