//! TLS state that only stores and schedulers have: peer role checks, advertised hosts, and tracking
//! of client certificates.

use std::{collections::BTreeMap, fmt, time::Duration};

use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use types::sync::{Mutex, MutexGuard};

use crate::{
    Certificate, Claim, Identity, Kind, Urgency,
    certificate::{DAY, parse},
    defect::Defect,
};

/// How long a client's certificate stays in the report after that client last connected.
const CLIENT_RETENTION: Duration = Duration::from_secs(DAY);

/// The maximum number of client certificates that a node tracks. Further certificates are ignored.
const CLIENTS_MAX: usize = 256;

/// A callback that checks whether a certificate may act as a node. On failure, the error describes
/// the role that the certificate has instead of `peer`.
pub type PeerCheck = Box<dyn Fn(&Identity) -> Result<(), String> + Send + Sync>;

/// The TLS state of a store or scheduler.
pub(crate) struct Node {
    /// The `peer` role check, or `None` if any certificate may act as a node.
    peers: Option<PeerCheck>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The advertised hosts of this node.
    hosts: Vec<ServerName<'static>>,
    /// The expiring client certificates by name, each with the time of its last handshake.
    clients: BTreeMap<String, (Certificate, Duration)>,
}

impl Node {
    pub(crate) fn new(peers: Option<PeerCheck>) -> Node {
        Node { peers, state: Mutex::default() }
    }

    /// Returns whether the access of `identity` depends on a role. A roles file restricts everyone,
    /// which shows in its rejection of a certificate without a name.
    pub(crate) fn restricts(&self, identity: &Identity) -> bool {
        self.peers.is_some()
            && (identity.claim != Claim::Unrestricted
                || self.check_peer(&Identity::default()).is_err())
    }

    /// Checks that `identity` may act as a node.
    pub(crate) fn check_peer(&self, identity: &Identity) -> Result<(), Defect> {
        self.peers.as_ref().map_or(Ok(()), |check| check(identity).map_err(Defect::NoPeerRole))
    }

    pub(crate) fn add_host(&self, host: ServerName<'static>) {
        let hosts = &mut self.state().hosts;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }

    /// Returns the reasons why clients would reject `leaf` as this node's server certificate.
    pub(crate) fn server_defects(&self, leaf: &CertificateDer<'_>) -> Vec<Defect> {
        let mut defects = Vec::new();
        let has_server_auth = parse(leaf).and_then(|leaf| {
            leaf.extended_key_usage().ok().flatten().map(|usage| usage.value.server_auth)
        });
        if has_server_auth == Some(false) {
            defects.push(Defect::NoServerAuth);
        }

        if let Ok(parsed) = ParsedCertificate::try_from(leaf) {
            for host in &self.state().hosts {
                if let Err(rustls::Error::InvalidCertificate(problem)) =
                    verify_server_name(&parsed, host)
                {
                    defects.push(Defect::from_error(&problem));
                }
            }
        }

        defects.extend(self.check_peer(&Identity::of(leaf)).err());
        defects
    }

    /// Records the certificate of a connecting client if the certificate is close to expiry. Any
    /// earlier record with the same name is removed, so a renewed certificate is no longer
    /// reported.
    pub(crate) fn record_client(&self, leaf: &CertificateDer<'_>, now: Duration) {
        let Some(parsed) = parse(leaf) else { return };
        let certificate = Certificate::from_x509(Kind::Client, &parsed);
        // Skip other nodes, which report their own certificates.
        let is_node = |identity| self.restricts(&identity) && self.check_peer(&identity).is_ok();
        let is_ignored = certificate.urgency(now) == Urgency::None || is_node(Identity::of(leaf));
        let clients = &mut self.state().clients;
        clients.remove(&certificate.name);
        if !is_ignored && clients.len() < CLIENTS_MAX {
            clients.insert(certificate.name.clone(), (certificate, now));
        }
    }

    /// Returns the expiring certificates of recently connected clients.
    pub(crate) fn clients(&self, now: Duration) -> Vec<Certificate> {
        let clients = &mut self.state().clients;
        clients.retain(|_, (_, last_seen)| now.saturating_sub(*last_seen) < CLIENT_RETENTION);
        clients.values().map(|(certificate, _)| certificate.clone()).collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}
