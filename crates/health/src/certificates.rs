//! Merges the TLS reports of all nodes and of this command into findings.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use tls::{Certificate, Kind, Report, Urgency};

use crate::Finding;

/// The maximum number of nodes to name in one message.
const NAMED_MAX: usize = 3;

/// The TLS reports of the cluster's nodes and of this command.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The report for this command's own certificates, or `None` if the command does not use TLS.
    pub local: Option<Report>,
    /// The nodes' reports, each with a node name such as `store 1`. Nodes without TLS send no
    /// report.
    pub nodes: Vec<(String, Report)>,
}

/// A certificate problem that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// Whether the problem already prevents connections to the cluster, or will prevent them within
    /// days.
    pub is_critical: bool,
    /// What is wrong, and which processes report it.
    pub message: String,
    /// The suggested remedy, or `None` if `message` already includes a remedy.
    pub remedy: Option<&'static str>,
}

/// A certificate entry in the JSON output of `tinykv status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CertificateEntry {
    kind: &'static str,
    name: String,
    expires_ms: u64,
    reported_by: Vec<String>,
}

impl Reports {
    fn all(&self) -> impl Iterator<Item = (&str, &Report)> {
        let nodes = self.nodes.iter().map(|(node, report)| (node.as_str(), report));
        nodes.chain(self.local.iter().map(|report| ("this command", report)))
    }

    /// Returns each distinct certificate, with the names of the processes that reported the
    /// certificate.
    fn certificates(&self) -> BTreeMap<&Certificate, Vec<&str>> {
        let mut reporters = BTreeMap::<&Certificate, Vec<&str>>::new();
        for (holder, report) in self.all() {
            for certificate in &report.certificates {
                reporters.entry(certificate).or_default().push(holder);
            }
        }

        // A node certificate can also be reported as a client certificate: nodes connect to each
        // other as clients, and an operator may run commands with a node's certificate. Drop these
        // duplicate client entries.
        let nodes: Vec<_> =
            reporters.keys().copied().filter(|candidate| candidate.kind == Kind::Node).collect();
        let local = self.local.iter().flat_map(|report| &report.certificates);
        reporters.retain(|&candidate, _| {
            let is_local = local.clone().any(|local| local == candidate);
            let is_duplicate = |node: &&Certificate| {
                node.name == candidate.name && (!is_local || node.not_after == candidate.not_after)
            };
            candidate.kind != Kind::Client || !nodes.iter().any(is_duplicate)
        });
        reporters
    }

    /// Lists each distinct certificate.
    pub fn entries(&self) -> Vec<CertificateEntry> {
        let listed = |(certificate, holders): (&Certificate, Vec<&str>)| CertificateEntry {
            kind: certificate.kind.label(),
            name: certificate.name.clone(),
            expires_ms: certificate.not_after.as_secs().saturating_mul(1000),
            reported_by: holders.into_iter().map(str::to_owned).collect(),
        };
        self.certificates().into_iter().map(listed).collect()
    }

    /// Returns the certificate that expires first.
    pub fn first_to_expire(&self) -> Option<&Certificate> {
        self.certificates().into_keys().min_by_key(|certificate| certificate.not_after)
    }

    /// Returns warnings for expiring, expired and defective certificates. `now` is the time since
    /// the Unix epoch.
    pub fn warnings(&self, now: Duration) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (certificate, holders) in self.certificates() {
            let urgency = certificate.urgency(now);
            if urgency != Urgency::None {
                let stops_nodes =
                    matches!(certificate.kind, Kind::Node | Kind::Intermediate | Kind::Ca);
                warnings.push(Warning {
                    is_critical: stops_nodes && urgency >= Urgency::Imminent,
                    message: format!(
                        "{}, reported by {}",
                        certificate.describe(now),
                        join_names(&holders)
                    ),
                    remedy: Some(certificate.remedy()),
                });
            }
        }

        let mut defects = BTreeMap::<&str, Vec<&str>>::new();
        for (holder, report) in self.all() {
            for defect in &report.defects {
                defects.entry(defect).or_default().push(holder);
            }
        }
        // A certificate defect is not critical, because the cluster may never trigger it. For
        // example, the node of a single-node cluster never connects to another node.
        warnings.extend(defects.into_iter().map(|(defect, holders)| Warning {
            is_critical: false,
            message: format!("{}: {defect}", join_names(&holders)),
            remedy: None,
        }));
        warnings
    }

    /// Returns whether all nodes enforce roles, or `None` if no node sent a report.
    pub fn enforce_roles(&self) -> Option<bool> {
        self.nodes.iter().map(|(_, report)| report.enforces_roles).min()
    }

    /// Returns a warning that lists the nodes that enforce no roles, if there are any.
    pub fn roles_warning(&self) -> Option<Warning> {
        let without_roles = self.nodes.iter().filter(|(_, report)| !report.enforces_roles);
        let without_roles: Vec<&str> = without_roles.map(|(node, _)| node.as_str()).collect();
        (!without_roles.is_empty()).then(|| Warning {
            is_critical: false,
            message: format!(
                "roles are not enforced on {}, so every certificate has full access",
                join_names(&without_roles)
            ),
            remedy: Some(
                "list the certificates' roles in a file, set security.roles-path to it, and restart",
            ),
        })
    }
}

impl Warning {
    /// Converts the warning to a finding whose line includes the remedy.
    pub(crate) fn to_finding(&self) -> Finding {
        match self.remedy {
            Some(remedy) => Finding::joined(&self.message, ": ", remedy),
            None => Finding::without_remedy(&self.message),
        }
    }
}

fn join_names(holders: &[&str]) -> String {
    match holders.split_at(holders.len().min(NAMED_MAX)) {
        (named, []) => named.join(", "),
        (named, more) => format!("{} and {} more", named.join(", "), more.len()),
    }
}
