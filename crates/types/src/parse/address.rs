//! Parses network addresses given as `HOST:PORT` or as URLs, individually or in lists.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

/// An unresolved host (a name, or an IPv4 or IPv6 address) and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The host, without the brackets of an IPv6 address.
    pub host: String,
    /// The port. For a listener, 0 picks a free port.
    pub port: u16,
}

/// An address parsing error. The message is a clause that follows the name of the setting or flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The input is not a valid `HOST:PORT`.
    #[error("must be HOST:PORT, got \"{0}\"")]
    Malformed(String),
    /// The input is an `https` URL, but no certificates are configured.
    #[error("is {0}, which requires TLS, but no certificates are configured")]
    Tls(String),
}

impl Address {
    /// Returns true for `0.0.0.0` and `::`, which a server can listen on but a client cannot dial.
    pub fn is_wildcard(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Returns true for loopback IP addresses and `localhost`. Other host names are not resolved,
    /// and are treated as non-loopback.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Returns a copy with a different port.
    pub fn with_port(&self, port: u16) -> Address {
        Address { host: self.host.clone(), port }
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

/// Splits a list of addresses at commas, semicolons and whitespace, without validating them.
pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c == ';' || c.is_whitespace()).filter(|one| !one.is_empty())
}

/// Extracts `HOST:PORT` from an address or an `http` URL.
///
/// # Errors
/// Returns `Malformed` if there is no valid host and port, and `Tls` for an `https` URL.
pub fn host_port(text: &str) -> Result<&str, AddressError> {
    parts(text).map(|(host_port, ..)| host_port)
}

/// Like [`host_port`], but also accepts `https` URLs, for use when TLS is configured. The scheme
/// has no effect, so `http` URLs keep working after a cluster has migrated to TLS.
///
/// # Errors
/// Returns `Malformed` if there is no valid host and port.
pub fn host_port_with_tls(text: &str) -> Result<&str, AddressError> {
    match text.trim().split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => {
            host_port(rest.strip_suffix('/').unwrap_or(rest))
                .map_err(|_| AddressError::Malformed(text.to_owned()))
        }
        _ => host_port(text),
    }
}

fn parts(text: &str) -> Result<(&str, &str, u16), AddressError> {
    let malformed = || AddressError::Malformed(text.to_owned());
    let trimmed = text.trim();
    let host_port = match trimmed.split_once("://") {
        None => trimmed,
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => {
            rest.strip_suffix('/').unwrap_or(rest)
        }
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("https") => {
            return Err(AddressError::Tls(trimmed.to_owned()));
        }
        Some(_) => return Err(malformed()),
    };

    let (host, port) = host_port.rsplit_once(':').ok_or_else(malformed)?;
    let port = port.parse().map_err(|_| malformed())?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) if inner.parse::<Ipv6Addr>().is_ok() => inner,
        Some(_) => return Err(malformed()),
        // Reject IPv6 addresses without brackets, because the port would be ambiguous.
        None if host.is_empty() || host.contains([':', '/', ' ', '@', ',']) => {
            return Err(malformed());
        }
        None => host,
    };
    Ok((host_port, host, port))
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Address {
        Address { host: addr.ip().to_string(), port: addr.port() }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        parts(text).map(|(_, host, port)| Address { host: host.to_owned(), port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip_and_malformed_ones_fail() {
        for text in [
            "127.0.0.1:20160",
            "localhost:0",
            "store-1.example.com:80",
            "[::1]:2379",
            "0.0.0.0:65535",
        ] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
            assert_eq!(host_port(&format!(" http://{text}/ ")), Ok(text));
        }

        for text in [
            "",
            "2379",
            ":2379",
            "host",
            "host:",
            "host:x",
            "host:65536",
            "::1:2379",
            "[::1:2379",
            "http://h",
            "http://h:1/path",
            "ftp://h:1",
            "a:1,b:2",
        ] {
            let expected = AddressError::Malformed(text.to_owned());
            assert_eq!(text.parse::<Address>(), Err(expected), "{text}");
        }

        assert_eq!(host_port("https://h:1"), Err(AddressError::Tls("https://h:1".to_owned())));
        for text in ["https://h:1", " HTTPS://h:1/ ", "http://h:1", "h:1"] {
            assert_eq!(host_port_with_tls(text), Ok("h:1"));
        }
        let twice = "https://https://h:1";
        assert_eq!(host_port_with_tls(twice), Err(AddressError::Malformed(twice.to_owned())));
    }

    #[test]
    fn splits_address_lists() {
        let found = |text| split_list(text).collect::<Vec<_>>();
        assert_eq!(found("a:1, b:2 c:3;http://d:4,"), ["a:1", "b:2", "c:3", "http://d:4"]);
        assert_eq!(found(" "), [""; 0]);
    }

    #[test]
    fn wildcards_and_loopbacks_are_recognised() {
        let address = |text: &str| text.parse::<Address>().unwrap();
        assert!(address("0.0.0.0:1").is_wildcard() && address("[::]:1").is_wildcard());
        assert!(!address("10.0.0.1:1").is_wildcard() && !address("name:1").is_wildcard());
        assert!(address("127.0.0.2:1").is_loopback() && address("[::1]:1").is_loopback());
        assert!(address("localhost:1").is_loopback() && !address("name:1").is_loopback());
    }
}
