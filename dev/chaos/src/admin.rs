//! An administrator's view of a cluster: `tinykv status`, `tinykv verify` and operators.

use std::{path::PathBuf, process::Output, time::Duration};

use anyhow::{Context, anyhow, ensure};
use client::{
    Security,
    admin::{AdminClient, Method},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use testkit::{cluster::Cluster, command::tinykv_command};
use types::RegionId;

use crate::connect::retry;

/// The timeout for adding an operator. The scheduler responds before the operator starts.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(2);

/// The exit code of `tinykv verify` if it could not check every replica.
const EXIT_UNAVAILABLE: i32 = 4;

/// Runs administrative commands against one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Admin {
    pub(crate) binary: PathBuf,
    /// The scheduler endpoints, separated by commas.
    pub(crate) endpoints: String,
}

/// The output of `tinykv status`.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    pub(crate) healthy: bool,
    pub(crate) problems: Vec<String>,
    stores: Vec<StoreStatus>,
}

#[derive(Debug, Deserialize)]
struct StoreStatus {
    id: u64,
    state: String,
    leaders: usize,
    #[serde(default)]
    faults: Vec<String>,
}

impl Admin {
    pub(crate) fn of(cluster: &Cluster) -> Admin {
        Admin { binary: cluster.binary().to_owned(), endpoints: cluster.endpoints() }
    }

    /// Runs `tinykv status`.
    pub(crate) async fn status(&self) -> anyhow::Result<Status> {
        self.json("status").await
    }

    /// Runs `tinykv verify` until it has checked every replica. Fails at once if a replica differs
    /// or is corrupt.
    pub(crate) async fn verify(&self, limit: Duration) -> anyhow::Result<()> {
        let complete = retry(limit, async || {
            let output = self.run("verify").await?;
            ensure!(output.status.code() != Some(EXIT_UNAVAILABLE), describe(&output));
            Ok(output)
        });
        let output = complete.await.context("`tinykv verify` cannot check every replica")?;
        ensure!(output.status.success(), "`tinykv verify` failed: {}", describe(&output));
        Ok(())
    }

    /// Runs a tinykv command line, and parses its JSON output whatever the exit code is.
    pub(crate) async fn json<T: DeserializeOwned>(&self, line: &str) -> anyhow::Result<T> {
        let output = self.run(&format!("{line} -o json")).await?;
        serde_json::from_slice(&output.stdout)
            .with_context(|| format!("`tinykv {line}` failed: {}", describe(&output)))
    }

    /// Requests the move of a replica between two stores.
    pub(crate) async fn move_replica(
        &self,
        region: RegionId,
        source: u64,
        target: u64,
    ) -> anyhow::Result<()> {
        let operator = json!({
            "name": "transfer-peer", "region_id": region.0,
            "from_store_id": source, "to_store_id": target,
        });
        self.add_operator(&operator).await
    }

    /// Requests a leader transfer to store `target`.
    pub(crate) async fn transfer_leader(
        &self,
        region: RegionId,
        target: u64,
    ) -> anyhow::Result<()> {
        let operator =
            json!({ "name": "transfer-leader", "region_id": region.0, "to_store_id": target });
        self.add_operator(&operator).await
    }

    async fn add_operator(&self, operator: &serde_json::Value) -> anyhow::Result<()> {
        let endpoints = std::slice::from_ref(&self.endpoints);
        let client = AdminClient::new(endpoints, Security::default(), OPERATOR_TIMEOUT);
        let response = client.request(Method::Post(operator.clone()), "/pd/api/v1/operators").await;
        response.map(drop).with_context(|| format!("cannot add operator {operator}"))
    }

    async fn run(&self, line: &str) -> anyhow::Result<Output> {
        let mut command = tinykv_command(&self.binary);
        command.args(["--endpoints", &self.endpoints]).args(line.split(' '));
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        output.context("cannot run the tinykv CLI")
    }
}

impl Status {
    /// Checks that a problem names store `id`, and that the store has one of the states or faults
    /// in `symptoms`.
    pub(crate) fn check_names(&self, id: u64, symptoms: &[&str]) -> anyhow::Result<()> {
        let store = self.store(id)?;
        let mut shown = store.faults.iter().chain([&store.state]);
        let has_symptom = shown.any(|name| symptoms.contains(&name.as_str()));
        let prefix = format!("store {id}:");
        let is_named = self.problems.iter().any(|problem| problem.starts_with(&prefix));
        ensure!(
            has_symptom && is_named && !self.healthy,
            "status does not report store {id} as one of {symptoms:?}: {self:?}"
        );
        Ok(())
    }

    /// Checks that store `id` leads no region.
    pub(crate) fn check_no_leaders(&self, id: u64) -> anyhow::Result<()> {
        ensure!(self.store(id)?.leaders == 0, "store {id} still has leaders: {self:?}");
        Ok(())
    }

    /// Checks that the cluster is healthy, and that no store is evicted.
    pub(crate) fn check_recovered(&self) -> anyhow::Result<()> {
        let has_faults = self.stores.iter().any(|store| !store.faults.is_empty());
        ensure!(self.healthy && !has_faults, "the cluster has not recovered: {self:?}");
        Ok(())
    }

    /// Returns true if store `id` is a tombstone, or is no longer listed.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.stores.iter().all(|store| store.id != id || store.state == "tombstone")
    }

    fn store(&self, id: u64) -> anyhow::Result<&StoreStatus> {
        let store = self.stores.iter().find(|store| store.id == id);
        store.ok_or_else(|| anyhow!("status does not list store {id}: {self:?}"))
    }
}

fn describe(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    format!("{}\n{stdout}{stderr}", output.status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(problems: &[&str], faults: &[&str]) -> Status {
        let store = json!({ "id": 1, "state": "up", "leaders": 2, "faults": faults });
        let status = json!({
            "healthy": problems.is_empty(), "problems": problems, "stores": [store],
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn status_must_name_the_right_store_and_fault() {
        let is_named = |status: Status| status.check_names(1, &["disk_slow"]).is_ok();
        assert!(is_named(status(&["store 1: slow disk"], &["disk_slow"])));
        assert!(!is_named(status(&["store 12: slow disk"], &["disk_slow"])));
        assert!(!is_named(status(&["store 1: backlogged"], &["backlogged"])));
        assert!(!is_named(status(&[], &["disk_slow"])));
    }

    #[test]
    fn evicted_store_has_not_recovered() {
        assert!(status(&[], &[]).check_recovered().is_ok());
        assert!(status(&[], &["evicted"]).check_recovered().is_err());
        assert!(status(&["1 region without a leader"], &[]).check_recovered().is_err());
    }
}
