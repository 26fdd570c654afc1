//! Keeps a new scheduler from founding a cluster when its settings point at another one.
//!
//! The check contacts no other node, because that node may only be down or not started yet.

use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};

use types::Code;

use crate::{Config, Loaded, Origin, PersistedNodes, Problem, address};

impl Loaded {
    /// Checks that a scheduler with these settings has its data, looks for other members, or is
    /// meant to found a cluster. Resolves the host names in the address settings.
    ///
    /// # Errors
    /// Returns a problem if the scheduler would found a cluster although a setting names another
    /// scheduler.
    pub fn check_founding(&self) -> Result<(), Problem> {
        let config = &self.config;
        let scheduler = &config.scheduler;
        if !scheduler.join.is_empty() || PersistedNodes::of(config).schedulers > 0 {
            return Ok(());
        }

        let (setting, named) = match &scheduler.initial_cluster[..] {
            [] if self.origin("scheduler.endpoints") == Origin::Default => return Ok(()),
            [] => ("scheduler.endpoints", &scheduler.endpoints),
            // Several initial members agree on one founder.
            [first, rest @ ..] if rest.iter().any(|member| member != first) => return Ok(()),
            _ => ("scheduler.initial-cluster", &scheduler.initial_cluster),
        };
        let Some(other) = named.iter().find(|addr| !is_own_scheduler(config, addr)) else {
            return Ok(());
        };

        let own = match &*scheduler.advertise_addr {
            "" => &scheduler.addr,
            advertised => advertised,
        };
        Err(Problem {
            code: Code::InvalidSetting,
            origin: Some(self.origin(setting)),
            message: format!(
                "this new scheduler would found a cluster of its own, but {setting} names the \
                 scheduler {other}"
            ),
            remedy: Some(format!(
                "to add this machine to that cluster, run only a store (--roles store) or set \
                 --join {other}; to found a cluster, remove the setting (and TINYKV_ENDPOINTS) or \
                 set --initial-cluster {own}"
            )),
        })
    }
}

/// Returns whether `addr` reaches one of the scheduler members of this process.
fn is_own_scheduler(config: &Config, addr: &str) -> bool {
    let scheduler = &config.scheduler;
    let own = Vec::from_iter((0..config.node.schedulers).flat_map(|nth| {
        [&scheduler.addr, &scheduler.advertise_addr].map(|addr| address::nth(addr, nth))
    }));
    if own.iter().any(|own| own == addr) {
        return true;
    }

    let own = Vec::from_iter(own.iter().flat_map(|own| resolve(own)));
    resolve(addr).any(|target| {
        let is_local = || UdpSocket::bind((target.ip(), 0)).is_ok();
        own.iter().any(|own| {
            *own == target
                || (own.ip().is_unspecified() && own.port() == target.port() && is_local())
        })
    })
}

fn resolve(addr: &str) -> impl Iterator<Item = SocketAddr> {
    addr.to_socket_addrs().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use crate::{Base, Sources, load};

    fn may_start(settings: &str) -> bool {
        let settings = settings.split(' ').map(|setting| format!("scheduler.{setting}"));
        let settings = settings.chain(["storage.engine=memory".to_owned()]).collect();
        let loaded = load(Sources { settings, ..Sources::new(Base::Server) }).unwrap();
        loaded.check_founding().is_ok()
    }

    #[test]
    fn new_scheduler_founds_no_cluster_if_its_settings_name_another_scheduler() {
        for settings in [
            "addr=127.0.0.2:2379 endpoints=127.0.0.1:2379",
            "addr=127.0.0.2:1 endpoints=127.0.0.2:1,127.0.0.1:1",
            "addr=127.0.0.2:1 initial-cluster=127.0.0.1:1",
            "addr=0.0.0.0:1 endpoints=192.0.2.1:1",
            "addr=0.0.0.0:1 endpoints=127.0.0.1:2",
        ] {
            assert!(!may_start(settings), "{settings}");
        }
    }

    #[test]
    fn new_scheduler_starts_if_it_names_only_itself_or_its_membership() {
        for settings in [
            "addr=127.0.0.2:1",
            "addr=127.0.0.1:1 endpoints=localhost:1",
            "addr=0.0.0.0:1 endpoints=127.0.0.1:1",
            "addr=0.0.0.0:1 advertise-addr=192.0.2.1:2 endpoints=192.0.2.1:2",
            "addr=127.0.0.2:1 endpoints=127.0.0.1:1 join=127.0.0.1:1",
            "addr=127.0.0.2:1 endpoints=127.0.0.1:1 initial-cluster=127.0.0.2:1",
            "addr=127.0.0.2:1 endpoints=127.0.0.1:1 initial-cluster=127.0.0.1:1,127.0.0.2:1",
        ] {
            assert!(may_start(settings), "{settings}");
        }
    }
}
