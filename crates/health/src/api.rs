//! Responses of the scheduler's HTTP API that tinykv's own tools read. The scheduler builds its
//! responses from the same types. [`Faults`](crate::Faults) and [`Backups`](crate::Backups) are
//! shared in the same way.
//!
//! Fields may be added, but not renamed or removed. A new field needs a default, because the
//! previous release omits it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::gc::LastRound;

/// The response to `GET /pd/api/v1/ok-to-stop`. Its status is 409 unless `ok` is true.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StopVerdict {
    /// Whether every quorum survives if all `nodes` stop now.
    pub ok: bool,
    /// The nodes that the request selected.
    pub nodes: Vec<String>,
    /// The first reasons why the nodes must keep running.
    pub reasons: Vec<String>,
    /// A stable code for each of the `reasons`.
    pub codes: Vec<String>,
}

/// The response to `GET /pd/api/v1/gc/safepoint`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcReport {
    /// The safe points of the cluster.
    #[serde(flatten)]
    pub cluster: SafePoints,
    /// The keyspaces that have their own safe points.
    pub keyspaces: Vec<KeyspaceSafePoints>,
    /// Whether TiDB has data under the cluster's safe points.
    pub used_by_tidb: bool,
    /// For how long that data has had no running TiDB server.
    pub tidb_absent_seconds: Option<u64>,
    /// The leader's `gc.life-time`, or `None` if automatic GC is off.
    pub life_time_ms: Option<u64>,
    /// The time between automatic rounds.
    pub round_interval_ms: Option<u64>,
    /// The leader's last automatic round.
    pub last_round: Option<LastRound>,
    /// The time since another collector last tried to advance a safe point.
    pub other_collector_seconds_ago: Option<u64>,
}

/// A keyspace that has its own safe points.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyspaceSafePoints {
    /// The keyspace ID.
    pub id: u32,
    /// The name, or `None` if a rebuilt scheduler knows only the ID.
    pub name: Option<String>,
    /// The safe points of the keyspace.
    #[serde(flatten)]
    pub safe_points: SafePoints,
}

/// The safe points of the cluster or of one keyspace.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SafePoints {
    /// The GC barriers. As in PD, the list also has the txn safe point, named `gc_worker`.
    pub service_gc_safe_points: Vec<ServiceSafePoint>,
    /// The txn safe point.
    pub min_service_gc_safe_point: u64,
    /// The GC safe point.
    pub gc_safe_point: u64,
    /// The number of consecutive rounds that have advanced only the txn safe point.
    pub unfinished_rounds: u64,
    /// The barriers of open transactions.
    pub transactions: Vec<ServiceSafePoint>,
}

/// A GC barrier in PD's format.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServiceSafePoint {
    /// The barrier's name.
    pub service_id: String,
    /// The expiry time, in Unix seconds.
    pub expired_at: i64,
    /// The barrier's timestamp.
    pub safe_point: u64,
}

/// The response to `GET /pd/api/v1/settings`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SettingsOverview {
    /// All settings of the scheduler leader.
    pub settings: Vec<Setting>,
    /// The values that were changed at runtime, by setting name.
    pub overrides: BTreeMap<String, String>,
    /// The stores that have not confirmed the latest change.
    pub pending_stores: Vec<u64>,
}

/// One setting of a running cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Setting {
    /// The full name.
    pub name: String,
    /// The value on the scheduler leader.
    pub value: String,
    /// The source of the value, such as a file or a flag.
    pub origin: String,
    /// Whether the setting can change without a restart.
    pub live: bool,
    /// The values of the stores that differ from the scheduler leader.
    pub stores: BTreeMap<u64, String>,
}

/// The response to `GET /pd/api/v2/keyspaces`.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyspacePage {
    /// The keyspaces, sorted by ID.
    pub keyspaces: Vec<Keyspace>,
    /// The `page_token` of the next page. Empty on the last page.
    pub next_page_token: String,
}

/// A keyspace in PD's format.
#[derive(Debug, Serialize, Deserialize)]
pub struct Keyspace {
    /// The keyspace ID.
    pub id: u32,
    /// The name.
    pub name: String,
    /// The name of the state, such as `ENABLED`.
    pub state: String,
    /// The creation time, in Unix seconds.
    #[serde(default)]
    pub created_at: u64,
    /// The time of the last change of state, in Unix seconds.
    #[serde(default)]
    pub state_changed_at: u64,
    /// The keyspace's settings.
    pub config: BTreeMap<String, String>,
}

/// An element of the response to `GET /pd/api/v1/config/rules/replicas`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReplicaCount {
    /// The start of a key range, in hexadecimal. The range ends where the next one starts.
    pub start_key: String,
    /// The number of replicas of each region in the range.
    pub count: usize,
}

/// The status of an operator. PD's `GET /pd/api/v1/operators/REGION` responds with one string,
/// `status: STATUS, operator: DESCRIPTION`, which this type encodes and decodes.
#[derive(Debug, PartialEq, Eq)]
pub enum OperatorStatus {
    /// The operator has steps left.
    Running,
    /// The operator has finished all steps.
    Success,
    /// The operator did not finish in time.
    Timeout,
    /// Another operator took over the region.
    Replaced,
    /// The operator was cancelled for the given reason.
    Canceled(String),
}

impl OperatorStatus {
    /// Returns the response for the operator with the given description.
    pub fn encode(&self, description: &str) -> String {
        let status = match self {
            OperatorStatus::Running => "RUNNING",
            OperatorStatus::Success => "SUCCESS",
            OperatorStatus::Timeout => "TIMEOUT",
            OperatorStatus::Replaced => "REPLACED",
            OperatorStatus::Canceled(reason) => &format!("CANCEL ({reason})"),
        };
        format!("status: {status}, operator: {description}")
    }

    /// Returns the status and the operator's name, which is the first word of its description.
    pub fn decode(response: &str) -> Option<(OperatorStatus, &str)> {
        let (status, description) =
            response.strip_prefix("status: ")?.split_once(", operator: ")?;
        let status = match status {
            "RUNNING" => OperatorStatus::Running,
            "SUCCESS" => OperatorStatus::Success,
            "TIMEOUT" => OperatorStatus::Timeout,
            "REPLACED" => OperatorStatus::Replaced,
            other => {
                let reason = other.strip_prefix("CANCEL (")?.strip_suffix(')')?;
                OperatorStatus::Canceled(reason.to_owned())
            }
        };
        Some((status, description.split(' ').next()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_status_keeps_its_wire_format() {
        for (status, text) in [
            (OperatorStatus::Running, "RUNNING"),
            (OperatorStatus::Success, "SUCCESS"),
            (OperatorStatus::Timeout, "TIMEOUT"),
            (OperatorStatus::Replaced, "REPLACED"),
            (OperatorStatus::Canceled("stale (epoch)".to_owned()), "CANCEL (stale (epoch))"),
        ] {
            let response = status.encode("admin-merge-region (region:2)");
            assert_eq!(
                response,
                format!("status: {text}, operator: admin-merge-region (region:2)")
            );
            assert_eq!(OperatorStatus::decode(&response), Some((status, "admin-merge-region")));
        }
        assert_eq!(OperatorStatus::decode("status: LATER, operator: a"), None);
    }
}
