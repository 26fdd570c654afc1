//! Fetches the files of a debug bundle from all nodes.
//!
//! The requests of each step run concurrently, so unresponsive nodes cost a few timeouts in total.
//! Invariant: every file except for the metrics passes through [`redact::json`].

use std::{cell::RefCell, collections::BTreeMap};

use client::{
    admin::{AdminClient, AdminError},
    error::EndpointFailure,
};
use futures_util::future::join_all;
use health::redact;
use serde_json::{Value, json};

use crate::cli::{CliError, Global, connection::connect, pd, status};

/// The routes below `/pd/api/v1` that describe the whole cluster. Placement rules, label rules and
/// the configuration of keyspaces are left out, because users can put anything there.
const CLUSTER_ROUTES: [&str; 10] = [
    "members",
    "stores",
    "regions",
    "operators",
    "faults",
    "config",
    "settings",
    "feature-level",
    "gc/safepoint",
    "hotspot/stores",
];

/// The content of an archive.
#[derive(Debug, Default)]
pub(super) struct Bundle {
    /// The text of each file, by path.
    pub(super) files: BTreeMap<String, String>,
    /// The reason for each path that could not be collected.
    pub(super) missing: BTreeMap<String, String>,
}

/// A scheduler member that has responded.
struct Member {
    address: String,
    /// The member's diagnostics, or null if the request for them failed.
    report: Value,
}

struct Collector<'a> {
    global: &'a Global,
    admin: AdminClient,
    bundle: RefCell<Bundle>,
}

impl Bundle {
    /// Redacts `value`, and adds it as a file.
    pub(super) fn add_json(&mut self, path: &str, mut value: Value) {
        redact::json(&mut value);
        self.files.insert(path.to_owned(), format!("{value:#}\n"));
    }
}

/// Collects from the cluster, and from the stores' `status_ports`.
///
/// # Errors
/// Returns an error if the TLS settings are invalid, or if no node responds.
pub(super) async fn collect(global: &Global, status_ports: &[String]) -> Result<Bundle, CliError> {
    let collector = Collector { global, admin: pd::admin(global)?, bundle: RefCell::default() };
    let from_ports = status_ports.iter().map(async |address| {
        let dir = format!("stores/{}", file_name(address));
        collector.add_report(&dir, collector.read_status_port(address).await);
    });
    let (status, ..) = tokio::join!(read_status(global), collector.cluster(), join_all(from_ports));

    if collector.bundle.borrow().files.is_empty()
        && let Err(error) = status
    {
        return Err(error);
    }
    collector.add("cluster/status.json", status.map_err(|error| error.to_string()));
    Ok(collector.bundle.into_inner())
}

/// Returns the output of `tinykv status`.
async fn read_status(global: &Global) -> Result<Value, CliError> {
    let status = async { status::gather(global, &connect(global).await?).await };
    let Ok(status) = tokio::time::timeout(global.timeout.saturating_mul(3), status).await else {
        let failure = |endpoint| EndpointFailure { endpoint, reason: "timed out".to_owned() };
        let failures = global.endpoints().into_iter().map(failure).collect();
        return Err(client::Error::SchedulerUnreachable { failures }.into());
    };
    Ok(json!(status?))
}

impl Collector<'_> {
    async fn cluster(&self) {
        let mut members = self.members(self.global.endpoints()).await;
        let Some(first) = members.first() else { return };
        let others = self.other_members(first, &members).await;
        members.extend(self.members(others).await);

        // Prefer a member that reaches a leader, and then one that can relay requests to stores.
        let rank = |member: &&Member| {
            let view = &member.report["view"];
            (
                list(&view["schedulers"]).iter().any(|other| other["state"] == "leader"),
                view.is_object(),
            )
        };
        let best = members.iter().max_by_key(rank).expect("one member has responded");
        let routes = CLUSTER_ROUTES.map(async |route| {
            let response = self.get_json(&best.address, &format!("/pd/api/v1/{route}")).await;
            self.add(&format!("cluster/{}.json", file_name(route)), response);
        });
        tokio::join!(join_all(routes), self.stores(best));
    }

    /// Collects from the members at `addresses`, and returns those that respond.
    async fn members(&self, addresses: Vec<String>) -> Vec<Member> {
        let members = addresses.into_iter().map(|address| self.member(address));
        join_all(members).await.into_iter().flatten().collect()
    }

    async fn member(&self, address: String) -> Option<Member> {
        let dir = format!("schedulers/{}", file_name(&address));
        let (metrics, report) = tokio::join!(
            self.get(&address, "/metrics"),
            self.get_json(&address, "/api/v1/diagnostics"),
        );

        let has_responded = metrics.is_ok() || report.is_ok();
        self.add_report(&dir, metrics.map(|metrics| json!({ "metrics": metrics })));
        self.add_report(&dir, report.clone());
        has_responded.then(|| Member { address, report: report.unwrap_or_default() })
    }

    /// Asks `source` for the advertised addresses of the members that were not tried yet.
    async fn other_members(&self, source: &Member, known: &[Member]) -> Vec<String> {
        let mut all = source.report["view"]["schedulers"].clone();
        if all.is_null() {
            // A failure of this route is recorded with the cluster's files.
            let response =
                self.get_json(&source.address, "/pd/api/v1/members").await.unwrap_or_default();
            let convert =
                |old: &Value| json!({ "id": old["member_id"], "address": old["client_urls"][0] });
            all = list(&response["members"]).iter().map(convert).collect();
        }

        let tried: Vec<String> = self.global.endpoints().iter().map(|url| file_name(url)).collect();
        list(&all)
            .iter()
            .filter(|other| known.iter().all(|member| member.report["member_id"] != other["id"]))
            .filter_map(|other| other["address"].as_str().map(str::to_owned))
            .filter(|address| !tried.contains(&file_name(address)))
            .collect()
    }

    async fn stores(&self, member: &Member) {
        // Only a leader lists the status ports. Its failure is recorded with the cluster's files.
        let from_leader =
            self.get_json(&member.address, "/pd/api/v1/stores").await.unwrap_or_default();
        let stores = list(&member.report["view"]["stores"])
            .iter()
            .filter(|store| store["state"] != "tombstone")
            .chain(list(&from_leader["stores"]).iter().map(|entry| &entry["store"]));
        let mut status_ports: BTreeMap<u64, Option<&str>> = BTreeMap::new();
        status_ports.extend(
            stores.filter_map(|store| {
                Some((store["id"].as_u64()?, store["status_address"].as_str()))
            }),
        );

        let stores = status_ports.into_iter().map(async |(id, status_port)| {
            self.add_report(
                &format!("stores/{id}"),
                self.read_store(member, id, status_port).await,
            );
        });
        join_all(stores).await;
    }

    /// Reads a store's report through `member`. Falls back to the status port, because the
    /// member may be unable to reach the store.
    async fn read_store(
        &self,
        member: &Member,
        id: u64,
        status_port: Option<&str>,
    ) -> Result<Value, String> {
        let relayed =
            self.get_json(&member.address, &format!("/api/v1/diagnostics/stores/{id}")).await;
        let (Err(reason), Some(address)) = (&relayed, status_port) else { return relayed };

        // A loopback address leads to the store on this machine, which may be another one.
        match self.read_status_port(address).await {
            Ok(report) if report["status"]["store_id"] == id => Ok(report),
            Ok(_) => Err(format!("{reason}; status port {address} belongs to another store")),
            Err(error) => Err(format!("{reason}; status port {address}: {error}")),
        }
    }

    async fn read_status_port(&self, address: &str) -> Result<Value, String> {
        let (status, settings, metrics) = tokio::try_join!(
            self.get_json(address, "/status"),
            self.get_json(address, "/config"),
            self.get(address, "/metrics"),
        )?;
        Ok(json!({ "status": status, "settings": settings, "metrics": metrics }))
    }

    async fn get(&self, address: &str, path: &str) -> Result<String, String> {
        self.admin.get_from(address, path).await.map_err(|error| match error {
            // The message may quote the key prefix of the certificate.
            AdminError::Rejected { status: 403, .. } => "permission denied".to_owned(),
            AdminError::Rejected { status, message, .. } => {
                format!("HTTP {status}: {}", message.lines().next().unwrap_or_default())
            }
            // The node may be a store, so report only the reason.
            AdminError::Failed(client::Error::SchedulerUnreachable { failures }) => {
                failures.into_iter().map(|failure| failure.reason).collect()
            }
            other => other.to_string(),
        })
    }

    async fn get_json(&self, address: &str, path: &str) -> Result<Value, String> {
        let body = self.get(address, path).await?;
        serde_json::from_str(&body).map_err(|error| format!("invalid JSON: {error}"))
    }

    fn add(&self, path: &str, value: Result<Value, String>) {
        let mut bundle = self.bundle.borrow_mut();
        match value {
            Ok(value) => bundle.add_json(path, value),
            Err(reason) => {
                bundle.missing.insert(path.to_owned(), reason);
            }
        }
    }

    /// Adds each part of a node's report as a file in `dir`.
    fn add_report(&self, dir: &str, report: Result<Value, String>) {
        let Ok(Value::Object(mut parts)) = report else { return self.add(dir, report) };

        let mut bundle = self.bundle.borrow_mut();
        if let Some(Value::String(metrics)) = parts.remove("metrics") {
            bundle.files.insert(format!("{dir}/metrics.txt"), metrics);
        }
        for name in ["view", "status", "settings", "events", "history", "slow_requests"] {
            if let Some(part) = parts.remove(name) {
                bundle.add_json(&format!("{dir}/{name}.json"), part);
            }
        }
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Converts an address or a route to a name that is valid on every file system.
fn file_name(text: &str) -> String {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    text.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-")
}
