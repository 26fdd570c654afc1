//! Keeps a node without TLS closed to other machines until the operator sets `security.insecure`.
//!
//! The consent is never stored, so an existing data directory grants nothing. It is a setting in
//! `[security]` and has no flag of its own, because 0.5.0 ignores unknown names in that section but
//! rejects unknown flags. A node can therefore roll back with the same configuration.

use std::net::ToSocketAddrs as _;

use types::Code;

use crate::{Address, Config, Problem, Roles};

impl Config {
    /// Checks that no port of a process with `roles` is open to other machines without TLS or
    /// consent. Resolves the host names in the listen addresses.
    ///
    /// # Errors
    /// Returns a problem that names all such ports.
    pub fn check_exposure(&self, roles: Roles) -> Result<(), Problem> {
        if self.security.has_tls() || self.security.insecure {
            return Ok(());
        }

        let mut exposed = self.listeners(roles);
        exposed.retain(|(_, addr)| !is_loopback_only(addr));
        if exposed.is_empty() {
            return Ok(());
        }
        let ports = Vec::from_iter(exposed.iter().map(|(name, addr)| format!("{name} ({addr})")));
        Err(Problem {
            code: Code::PlainText,
            origin: None,
            message: format!(
                "without TLS, {} would give other machines full access",
                ports.join(", ")
            ),
            remedy: None,
        })
    }

    /// Returns the settings and the addresses of the ports that a process with `roles` opens.
    pub(crate) fn listeners(&self, roles: Roles) -> Vec<(&'static str, &str)> {
        let all = [
            (roles.scheduler, "scheduler.addr", &self.scheduler.addr),
            (roles.store, "server.addr", &self.server.addr),
            (roles.store, "server.status-addr", &self.server.status_addr),
        ];
        let open = all.into_iter().filter(|(is_enabled, _, addr)| *is_enabled && !addr.is_empty());
        open.map(|(_, setting, addr)| (setting, addr.as_str())).collect()
    }
}

/// A name that does not resolve yet may later resolve to any address. A malformed address opens no
/// port, and binding it reports the better error.
fn is_loopback_only(addr: &str) -> bool {
    match addr.to_socket_addrs() {
        Ok(mut resolved) => resolved.all(|addr| addr.ip().to_canonical().is_loopback()),
        Err(_) => addr.parse::<Address>().ok().is_none_or(|addr| addr.is_loopback()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Base, Sources, load};

    fn check(roles: Roles, settings: &str) -> Result<(), Code> {
        let settings = settings.split_whitespace().map(str::to_owned).collect();
        let loaded = load(Sources { settings, ..Sources::new(Base::Server) }).unwrap();
        loaded.config.check_exposure(roles).map_err(|problem| problem.code)
    }

    #[test]
    fn every_port_needs_tls_or_consent_unless_it_is_loopback() {
        let tls = "security.ca-path=a security.cert-path=b security.key-path=c";
        for setting in ["scheduler.addr", "server.addr", "server.status-addr"] {
            for host in ["127.0.0.2", "[::1]", "localhost"] {
                assert_eq!(check(Roles::ALL, &format!("{setting}={host}:1")), Ok(()));
            }
            for host in ["0.0.0.0", "[::]", "192.0.2.1"] {
                let with = |more| check(Roles::ALL, &format!("{setting}={host}:1 {more}"));
                assert_eq!(with(""), Err(Code::PlainText));
                assert_eq!(with("security.accept-plain=true"), Err(Code::PlainText));
                assert_eq!(with("security.insecure=true"), Ok(()));
                assert_eq!(with(tls), Ok(()));
            }
        }
    }

    #[test]
    fn ports_of_other_roles_need_no_consent() {
        let store = Roles { scheduler: false, store: true };
        assert_eq!(check(store, "scheduler.addr=0.0.0.0:1"), Ok(()));
    }
}
