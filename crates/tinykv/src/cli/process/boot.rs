//! Makes a service wait for the addresses and files that have worked for its data directory.
//!
//! After a power cut, a node can start before its network, its DNS server or another volume. A setting
//! that has worked before is no typo, so the node waits instead of exiting or advertising loopback.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use runtime::{Fs, LogLimiter, real::RealFs};
use serde::{Deserialize, Serialize};
use server::{
    Ready,
    config::{Machine, Origin},
};
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep},
};
use types::parse::address::Address;

use super::Launch;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a node waits for its old address while the machine has one in another network. That may
/// be a container bridge which is up first, but the machine may also have moved.
const OTHER_NETWORK_WAIT: Duration = Duration::from_secs(60);

/// Something outside the data directory that a start depends on.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Need {
    /// The host of a listen address.
    Listen(String),
    /// The address that was detected for a wildcard listener.
    Advertise(IpAddr),
    File(PathBuf),
}

/// Waits for what the last start has used, unless the settings no longer ask for it. Returns
/// `launch` with the address that the scheduler should advertise.
pub(super) async fn wait(launch: &Launch) -> Launch {
    let mut launch = launch.clone();
    let configured = configured_needs(&launch);
    let is_detected = scheduler_detects(&launch) || store_detects(&launch);
    let mut needs = read(&launch);
    needs.retain(|need| {
        configured.contains(need) || (is_detected && matches!(need, Need::Advertise(_)))
    });

    let start = Instant::now();
    let mut has_waited = false;
    for need in &needs {
        let mut warnings = LogLimiter::new(1, LOG_INTERVAL);
        while let Err(error) = need.check(start.elapsed()).await {
            if warnings.admit(start.elapsed()).is_some() {
                tracing::warn!(%error, "waiting for {need}, which this node has used before");
            }
            has_waited = true;
            sleep(POLL_INTERVAL).await;
        }
    }

    // The settings were loaded before the wait.
    if scheduler_detects(&launch)
        && let Some(Need::Advertise(old)) = needs.iter().find(|it| matches!(it, Need::Advertise(_)))
        && let Ok(loaded) = launch.loaded.config.scheduler.advertise_addr.parse::<SocketAddr>()
        && (has_waited || loaded.ip().is_loopback())
    {
        let is_back = UdpSocket::bind((*old, 0)).await.is_ok();
        let ip = current_address(*old).filter(|_| !is_back).unwrap_or(*old);
        launch.loaded.config.scheduler.advertise_addr =
            SocketAddr::new(ip, loaded.port()).to_string();
    }
    launch
}

/// Records what this start has used.
pub(super) fn remember(launch: &Launch, ready: &Ready) {
    let Some(path) = record_path(launch) else { return };
    let scheduler =
        scheduler_detects(launch).then_some(&launch.loaded.config.scheduler.advertise_addr);
    let store = ready.store_addresses.first().filter(|_| store_detects(launch));
    let detected =
        scheduler.into_iter().chain(store).filter_map(|it| it.parse::<SocketAddr>().ok());

    let mut needs = configured_needs(launch);
    needs.extend(detected.map(|it| it.ip()).filter(|ip| !ip.is_loopback()).map(Need::Advertise));
    if needs == read(launch) {
        return;
    }

    let write = || RealFs.replace(&path, &serde_json::to_vec(&needs)?);
    if let Err(error) = write() {
        tracing::warn!(path = %path.display(), %error, "cannot record this node's addresses");
    }
}

impl Need {
    async fn check(&self, waited: Duration) -> io::Result<()> {
        match self {
            Need::Listen(host) => UdpSocket::bind((host.as_str(), 0)).await.map(drop),
            // The start reports any other error.
            Need::File(path) if matches!(path.try_exists(), Ok(false)) => {
                Err(io::ErrorKind::NotFound.into())
            }
            Need::File(_) => Ok(()),
            Need::Advertise(old) => {
                let Err(error) = UdpSocket::bind((*old, 0)).await else { return Ok(()) };
                let is_replaced =
                    current_address(*old).is_some_and(|new| replaces(new, *old, waited));
                if is_replaced { Ok(()) } else { Err(error) }
            }
        }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Need::Listen(host) => write!(f, "the address {host}"),
            Need::Advertise(ip) => write!(f, "the address {ip}"),
            Need::File(path) => write!(f, "the file {}", path.display()),
        }
    }
}

/// Returns whether the node should go on with the address `new`. DHCP and container engines assign
/// a nearby address, which needs no wait.
fn replaces(new: IpAddr, old: IpAddr, waited: Duration) -> bool {
    let is_nearby = match (new, old) {
        (IpAddr::V4(new), IpAddr::V4(old)) => new.octets()[..2] == old.octets()[..2],
        (IpAddr::V6(new), IpAddr::V6(old)) => new.segments()[..3] == old.segments()[..3],
        _ => false,
    };
    is_nearby || waited >= OTHER_NETWORK_WAIT
}

/// Returns the machine's primary address in the family of `like`.
fn current_address(like: IpAddr) -> Option<IpAddr> {
    let machine = Machine::detect();
    if like.is_ipv4() { machine.address } else { machine.ipv6_address }
}

fn configured_needs(Launch { loaded, roles, .. }: &Launch) -> Vec<Need> {
    let config = &loaded.config;
    let listeners = [
        roles.scheduler.then_some(&config.scheduler.addr),
        roles.store.then_some(&config.server.addr),
        roles.store.then_some(&config.server.status_addr),
    ];
    let addresses = listeners.into_iter().flatten().filter_map(|it| it.parse::<Address>().ok());
    let hosts = addresses.filter(|it| !it.is_wildcard() && !it.is_loopback()).map(|it| it.host);

    let files =
        config.security.files().into_iter().filter_map(|path| std::path::absolute(path).ok());
    hosts.map(Need::Listen).chain(files.map(Need::File)).collect()
}

fn scheduler_detects(launch: &Launch) -> bool {
    launch.roles.scheduler
        && matches!(launch.loaded.origin("scheduler.advertise-addr"), Origin::Detected(_))
}

fn store_detects(launch: &Launch) -> bool {
    let server = &launch.loaded.config.server;
    let is_wildcard = server.addr.parse::<Address>().is_ok_and(|it| it.is_wildcard());
    launch.roles.store && is_wildcard && server.advertise_addr.is_empty()
}

/// Returns `None` for a process that should fail at once. The packaged services share a directory.
fn record_path(launch: &Launch) -> Option<PathBuf> {
    let config = &launch.loaded.config;
    let name = if launch.roles.scheduler { "LAST_START.scheduler" } else { "LAST_START.store" };
    (!launch.interactive && !config.is_in_memory()).then(|| config.node.data_dir.join(name))
}

fn read(launch: &Launch) -> Vec<Need> {
    let Some(path) = record_path(launch) else { return Vec::new() };
    let read = || match RealFs.read(&path)? {
        Some(bytes) => Ok(serde_json::from_slice(&bytes)?),
        None => Ok(Vec::new()),
    };
    read().unwrap_or_else(|error: io::Error| {
        tracing::debug!(path = %path.display(), %error, "ignoring the record of the last start");
        Vec::new()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_nearby_address_replaces_the_old_one_at_once() {
        let [old, leased, bridge] =
            ["192.0.2.5", "192.0.2.9", "203.0.113.1"].map(|ip| ip.parse().unwrap());
        assert!(replaces(leased, old, Duration::ZERO));
        assert!(!replaces(bridge, old, Duration::from_secs(45)));
        assert!(replaces(bridge, old, OTHER_NETWORK_WAIT));
    }
}
