//! The host names under which a server may be addressed.

use std::net::{Ipv4Addr, Ipv6Addr};

use config::Config;
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    server::ParsedCertificate,
};
use tls::Watched;

/// The host and the port in a `Host` header or an origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// The host in lower case. An IPv6 address keeps its brackets.
    pub(super) name: String,
    pub(super) port: Option<u16>,
}

impl Host {
    /// Parses `HOST` or `HOST:PORT`.
    pub(super) fn parse(text: &str) -> Option<Host> {
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) if !text.ends_with(']') => (name, Some(port.parse().ok()?)),
            _ => (text, None),
        };
        let host = Host { name: name.to_ascii_lowercase(), port };
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        (host.is_ip() || (!name.is_empty() && name.bytes().all(is_name_byte))).then_some(host)
    }

    fn is_ip(&self) -> bool {
        match self.name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => self.name.parse::<Ipv4Addr>().is_ok(),
        }
    }

    /// Returns the name without the trailing dot of a fully qualified name.
    fn bare_name(&self) -> &str {
        self.name.strip_suffix('.').unwrap_or(&self.name)
    }
}

/// The names that belong to a server. A foreign web page cannot be served under any of them.
#[derive(Debug)]
pub(super) struct KnownHosts {
    /// `localhost`, and the hosts of the listen and advertised addresses.
    own: Vec<Host>,
    /// The setting `http.allowed-hosts`.
    listed: Vec<Host>,
    certificate: Option<Watched<CertificateDer<'static>>>,
}

impl KnownHosts {
    pub(super) fn new(config: &Config, address: &str) -> KnownHosts {
        let Config { scheduler, server, .. } = config;
        let own = [
            "localhost",
            address,
            &scheduler.addr,
            &scheduler.advertise_addr,
            &server.addr,
            &server.advertise_addr,
            &server.status_addr,
        ];

        let path = config.security.cert_path.clone();
        let files = vec![path.clone()];
        let load = move || CertificateDer::from_pem_file(&path).map_err(|error| error.to_string());

        KnownHosts {
            own: own.into_iter().filter_map(Host::parse).collect(),
            listed: config.http.allowed_hosts.iter().filter_map(|name| Host::parse(name)).collect(),
            // Without TLS the path is empty. With TLS, the process has already loaded the file.
            certificate: Watched::open(files, load).ok(),
        }
    }

    /// Returns whether `host` is an IP address or a configured name. The port does not matter,
    /// because a tunnel or a proxy may change it.
    pub(super) fn contains(&self, host: &Host) -> bool {
        host.is_ip() || is_among(host, &self.own) || self.is_listed(host)
    }

    /// Returns whether `host` is in `http.allowed-hosts`.
    pub(super) fn is_listed(&self, host: &Host) -> bool {
        is_among(host, &self.listed)
    }

    /// Returns whether the server's certificate is valid for `host`.
    pub(super) fn is_certified(&self, host: &Host) -> bool {
        let Some(certificate) = self.certificate.as_ref().map(Watched::current) else {
            return false;
        };
        match (ParsedCertificate::try_from(&*certificate), ServerName::try_from(host.bare_name())) {
            (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }
}

fn is_among(host: &Host, hosts: &[Host]) -> bool {
    hosts.iter().any(|known| known.bare_name() == host.bare_name())
}
