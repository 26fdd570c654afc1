//! Turns the hashes of replicas into findings with remedies.
//!
//! The report advises removing a replica only if a majority of the region's replicas agree with
//! each other. All its remedies are therefore safe to follow together.

use std::collections::{BTreeMap, BTreeSet};

use client::shell::verify::{RegionCheck, ReplicaHash};
use serde::Serialize;
use serde_json::{Value, json};
use types::{Code, Peer, RegionId};

use crate::cli::{
    Exit,
    output::{self, count},
};

/// The result of a run.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// Whether the run has visited all regions.
    pub(super) is_complete: bool,
    /// The size of the checked data, counting one replica per region.
    pub(super) bytes: u64,
    keys: u64,
    replicas: usize,
    excluded_ranges: usize,
    regions: BTreeSet<RegionId>,
    /// The findings, by region and store.
    findings: BTreeMap<(u64, u64), Finding>,
}

/// A replica that is not known to be intact.
#[derive(Debug, Serialize)]
struct Finding {
    region: u64,
    store: u64,
    peer: u64,
    state: State,
    detail: String,
    remedy: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Differs,
    Corrupt,
    Unreachable,
    Unchecked,
}

impl Report {
    pub(super) fn add(&mut self, check: &RegionCheck) {
        if self.regions.insert(check.region.id) {
            self.replicas += check.replicas.len();
            self.excluded_ranges += check.excluded_ranges;
            if let Some(hash) = check.hashes().next() {
                self.keys += hash.keys;
                self.bytes += hash.bytes;
            }
        }

        for (peer, result) in &check.replicas {
            let (state, detail) = match result {
                Ok(hash) if !check.has_mismatch() || check.majority() == Some(hash) => continue,
                Ok(hash) => (State::Differs, difference(hash, check.majority())),
                Err(error) if error.code() == Code::Corrupt => (State::Corrupt, error.to_string()),
                Err(error @ client::Error::StoreUnreachable { .. }) => {
                    (State::Unreachable, error.to_string())
                }
                Err(error) => (State::Unchecked, error.to_string()),
            };

            let region = check.region.id.0;
            let store = peer.store_id.0;
            let remedy = remedy(state, check, peer);
            let finding = Finding { region, store, peer: peer.id.0, state, detail, remedy };
            if !self.findings.get(&(region, store)).is_some_and(Finding::is_damage) {
                self.findings.insert((region, store), finding);
            }
        }
    }

    pub(super) fn has_findings(&self) -> bool {
        !self.findings.is_empty()
    }

    pub(super) fn exit(&self) -> Exit {
        if self.findings.values().any(Finding::is_damage) {
            Exit::Unhealthy
        } else if self.has_findings() {
            Exit::Unreachable
        } else {
            Exit::Ok
        }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "ok": self.is_complete && !self.has_findings(),
            "finished": self.is_complete,
            "regions": self.regions.len(),
            "replicas": self.replicas,
            "keys": self.keys,
            "bytes": self.bytes,
            "excluded_ranges": self.excluded_ranges,
            "problems": self.findings.values().collect::<Vec<_>>(),
        })
    }

    pub(super) fn to_text(&self) -> String {
        let mut lines = vec![self.summary()];

        // A store that is down has thousands of unchecked replicas, so they share one line.
        let mut unchecked = BTreeMap::new();
        for finding in self.findings.values() {
            let Finding { region, store, peer, state, detail, remedy } = finding;
            if !finding.is_damage() {
                unchecked.entry(store).or_insert((0, finding)).0 += 1;
                continue;
            }
            let verdict = if *state == State::Corrupt { "is corrupt" } else { "differs" };
            lines.push(format!(
                "! region {region}: peer {peer} on store {store} {verdict}: {detail}"
            ));
            lines.push(format!("  try: {remedy}"));
        }

        for (store, (replicas, Finding { region, detail, remedy, .. })) in unchecked {
            let replicas = count(replicas, "replica");
            lines.push(format!(
                "! store {store}: {replicas} not checked, first in region {region}: {detail}"
            ));
            lines.push(format!("  try: {remedy}"));
        }

        if self.excluded_ranges > 0 {
            let ranges = count(self.excluded_ranges, "key range");
            lines.push(format!("note: skipped {ranges} that UnsafeDestroyRange has deleted"));
        }
        lines.join("\n") + "\n"
    }

    fn summary(&self) -> String {
        let verdict = match self.exit() {
            Exit::Ok => "all replicas match",
            Exit::Unhealthy => "inconsistent",
            _ => "incomplete",
        };
        let regions = count(self.regions.len(), "region");
        let replicas = count(self.replicas, "replica");
        format!("{regions} · {replicas} · {} · {verdict}", output::bytes(self.bytes))
    }
}

impl Finding {
    fn is_damage(&self) -> bool {
        matches!(self.state, State::Differs | State::Corrupt)
    }
}

fn difference(hash: &ReplicaHash, majority: Option<&ReplicaHash>) -> String {
    let describe = |hash: &ReplicaHash| {
        format!("{} with hash {:016x}", count(hash.keys as usize, "record"), hash.hash)
    };
    let others = match majority {
        Some(majority) => format!("the majority has {}", describe(majority)),
        None => "no majority agrees".to_owned(),
    };
    format!("at log index {} it has {}, and {others}", hash.index, describe(hash))
}

fn remedy(state: State, check: &RegionCheck, peer: &Peer) -> String {
    let region = check.region.id;
    let store = peer.store_id;
    let rerun = format!("run `tinykv verify --region {region}`");
    let is_corrupt = |result: &client::Result<_>| {
        result.as_ref().is_err_and(|error| error.code() == Code::Corrupt)
    };

    match state {
        State::Differs => {
            let agrees = |result: &client::Result<_>| {
                result.is_ok() && result.as_ref().ok() == check.majority()
            };
            let mut healthy = check.replicas.iter().filter(|(_, result)| agrees(result));
            let Some((target, _)) = healthy.next() else {
                return format!(
                    "remove no replica; start all stores, and {rerun}; if there is still no \
                     majority, restore the region's keys from a backup"
                );
            };

            // The new replica is copied from the leader, so the leader must be in the majority.
            let mut steps = Vec::new();
            if check.leader != Some(target.store_id)
                && !healthy.any(|(peer, _)| check.leader == Some(peer.store_id))
            {
                steps.push(format!(
                    "`tinykv operators transfer-leader {region} {}`",
                    target.store_id
                ));
            }
            steps.push(format!("`tinykv operators remove-peer {region} {store}`"));
            format!("run {}; the scheduler then creates a new replica", steps.join(" and "))
        }
        State::Corrupt if check.replicas.iter().all(|(_, result)| is_corrupt(result)) => {
            "no replica is intact; keep the data directories, and restore from a backup".to_owned()
        }
        State::Corrupt => {
            format!("the store rebuilds the replica by itself; check its disk, and {rerun} later")
        }
        State::Unreachable | State::Unchecked => {
            "run `tinykv status`, and verify again once the cluster is healthy".to_owned()
        }
    }
}
