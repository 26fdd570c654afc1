//! The address by which others reach a store: as set, else found out from the ways that this machine has to them.

use std::net::SocketAddr;

use super::{
    Config, advertised, as_configured,
    machine::{address_toward, likely_address, likely_ipv6_address},
};

/// What others dial to reach a store that listens at `bound`: the setting, or the address where it listens. If that is every
/// interface, it is the address from which this machine speaks to its scheduler, where the other stores are as well; with a
/// scheduler on the same machine, the one by which others most likely reach it. Without a network nobody else is there.
pub async fn reachable_address(config: &Config, bound: SocketAddr) -> String {
    if !config.server.advertise_addr.is_empty() {
        return advertised(&config.server.advertise_addr, bound);
    }
    if !bound.ip().is_unspecified() {
        return advertised(&as_configured(&config.server.addr, bound), bound);
    }
    let mut far = Vec::new();
    for endpoint in &config.scheduler.endpoints {
        // One that nobody can resolve is for whoever dials it to complain of.
        far.extend(tokio::net::lookup_host(endpoint).await.into_iter().flatten());
    }
    // A socket for IPv6 takes both kinds of connections.
    let mut far = far.into_iter().filter(|far| bound.is_ipv6() || far.is_ipv4());
    let likely_ipv6 = || bound.is_ipv6().then(likely_ipv6_address).flatten();
    match far.find_map(address_toward).or_else(likely_address).or_else(likely_ipv6) {
        Some(ip) => SocketAddr::new(ip, bound.port()).to_string(),
        None => advertised("", bound),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_that_listens_at_one_address_or_is_told_one_is_there() {
        let mut config = Config::default();
        let (bound, wildcard) =
            ("127.0.0.1:7".parse().unwrap(), "0.0.0.0:7".parse::<SocketAddr>().unwrap());
        assert_eq!(reachable_address(&config, bound).await, "127.0.0.1:7");
        config.server.addr = "store-1.example:0".to_owned();
        assert_eq!(reachable_address(&config, bound).await, "store-1.example:7");
        config.server.advertise_addr = "10.0.0.5:0".to_owned();
        assert_eq!(reachable_address(&config, wildcard).await, "10.0.0.5:7");
    }

    #[tokio::test]
    async fn a_store_on_every_interface_never_says_so() {
        let found = reachable_address(&Config::default(), "0.0.0.0:7".parse().unwrap()).await;
        let found: SocketAddr = found.parse().unwrap();
        assert!(!found.ip().is_unspecified() && found.port() == 7, "{found}");
    }
}
