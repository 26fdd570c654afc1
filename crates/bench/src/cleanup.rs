//! Removes what a run has added to the user's cluster: its keys, and the pin of the key mode.
//!
//! A run owns the keys under its workload's prefix only if there were none when it started. It owns
//! the pin only if the cluster had none.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Direction, Kind};
use types::{ApiMode, KeyMode, KeyRange, limits::CLIENT_SCAN_PAGE};

use crate::error::Error;
use crate::{
    args::LoadArgs, bank, interrupt::unless_signalled, keys, target::cluster::ClusterHandle,
    txn_args::Api, workload::Workload,
};

/// The time for abandoned writes to arrive, before the range is checked again.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The number of passes over the range. More would only compete with another benchmark.
const PASSES_MAX: usize = 10;

/// The time limit of the release. The GC barrier of an abandoned transaction lasts 15 seconds.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of a cluster that a run changes.
pub(crate) struct Footprint {
    client: Client,
    mode: KeyMode,
    range: KeyRange,
    owns_keys: bool,
    owns_pin: bool,
    keep: bool,
}

impl Footprint {
    /// Records the state of the cluster before the run.
    pub(crate) async fn new(
        workload: Workload,
        load: &LoadArgs,
        endpoints: &[String],
    ) -> Result<Footprint, Error> {
        let cluster = ClusterHandle::connect(endpoints, workload, load).await?;
        let mode = match cluster.api_of(workload, load)? {
            Api::Raw => KeyMode::Raw,
            Api::Txn => KeyMode::Txn,
        };
        let client = cluster.client().clone();
        let owns_pin = !client.is_tikv() && {
            let state = client.cluster_state().await?;
            state.api_mode == ApiMode::V1 && state.key_mode.is_none()
        };

        let prefix = key_prefix(workload);
        let range = KeyRange::prefix(prefix);
        let mut footprint =
            Footprint { client, mode, range, owns_keys: false, owns_pin, keep: load.keep };
        footprint.owns_keys = !load.keep && !footprint.has_keys().await?;
        Ok(footprint)
    }

    /// Leaves the pin to another footprint of the same run.
    pub(crate) fn keys_only(self) -> Footprint {
        Footprint { owns_pin: false, ..self }
    }

    /// Awaits `run`, and cleans up even if it fails or is interrupted. Another signal ends the
    /// cleanup. A failed cleanup is only a warning, because the measurement is still valid.
    pub(crate) async fn clean_up_after(
        self,
        run: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        if self.owns_pin {
            let end = if self.keep { "" } else { ", and tries to release it afterwards" };
            eprintln!("note: the benchmark pins the key mode to {}{end}", self.mode);
        }
        let result = run.await;

        if !self.owns_keys {
            let why = if self.keep { "--keep is set" } else { "some existed before this run" };
            eprintln!("note: the benchmark's keys remain, because {why}");
            self.print_remedy();
        } else if let Err(error) = unless_signalled(Box::pin(self.clean_up())).await {
            eprintln!("warning: the benchmark's cleanup did not finish: {error}");
            self.print_remedy();
        }
        result
    }

    async fn clean_up(&self) -> Result<(), Error> {
        eprintln!("note: deleting the benchmark's keys; use --keep to keep them");
        self.delete_until_empty().await?;

        if self.owns_pin && self.client.cluster_state().await?.key_mode == Some(self.mode) {
            self.client.release_key_mode(RELEASE_TIMEOUT).await?;
            eprintln!("note: released the key mode");
        }
        Ok(())
    }

    async fn delete_until_empty(&self) -> client::Result<()> {
        for _ in 0..PASSES_MAX {
            tokio::time::sleep(SETTLE_TIME).await;
            if !self.has_keys().await? {
                return Ok(());
            }
            match self.delete_keys().await {
                Err(error) if error.kind() == Kind::Conflict => {}
                result => result?,
            }
        }
        let message = "another client keeps writing the benchmark's keys";
        Err(client::Error::refused(types::Code::ServerIsBusy, message))
    }

    async fn delete_keys(&self) -> client::Result<()> {
        let mut range = self.range.clone();
        if self.mode == KeyMode::Raw {
            return self.delete_raw_keys().await;
        }

        let txns = self.client.txn();
        loop {
            let mut txn = txns.begin_optimistic().await?;
            let page =
                txn.scan_with(range.clone(), CLIENT_SCAN_PAGE, Direction::Forward, true).await?;
            let Some(last) = page.last() else { return Ok(()) };
            range.start = last.key.clone();

            for pair in page {
                txn.delete(pair.key).await?;
            }
            txn.commit().await?;
            txns.idle().await;
        }
    }

    async fn delete_raw_keys(&self) -> client::Result<()> {
        let raw = self.client.raw();
        let mut range = self.range.clone();
        if !self.client.is_tikv() {
            return raw.delete_range(range).await;
        }

        // The client sends no range deletion to TiKV.
        loop {
            let page =
                raw.scan_with(range.clone(), CLIENT_SCAN_PAGE, Direction::Forward, true).await?;
            let Some(last) = page.last() else { return Ok(()) };
            range.start = last.key.clone();
            raw.batch_delete(page.into_iter().map(|pair| pair.key)).await?;
        }
    }

    async fn has_keys(&self) -> client::Result<bool> {
        let range = self.range.clone();
        let keys = match self.mode {
            KeyMode::Raw => self.client.raw().scan_with(range, 1, Direction::Forward, true).await?,
            KeyMode::Txn => {
                let txn = self.client.txn().begin().await?;
                txn.scan_with(range, 1, Direction::Forward, true).await?
            }
        };
        Ok(!keys.is_empty())
    }

    fn print_remedy(&self) {
        if self.client.is_tikv() && self.mode == KeyMode::Raw {
            return eprintln!("note: their prefix is '{}'", self.range.start.escape_ascii());
        }
        let flag = if self.mode == KeyMode::Raw { "--raw" } else { "--txn" };
        let prefix = self.range.start.escape_ascii();
        let release = if self.owns_pin { " && tinykv key-mode release" } else { "" };
        eprintln!("note: to clean up, run: tinykv delete {flag} --prefix '{prefix}'{release}");
    }
}

/// Returns the prefix of all keys that `workload` writes.
fn key_prefix(workload: Workload) -> Bytes {
    match workload.table_part() {
        Some(part) => {
            // A table key ends with its index.
            let mut key = Vec::new();
            part.write_key(0, &mut key);
            key.truncate(key.len() - size_of::<u64>());
            key.into()
        }
        None if workload == Workload::Tpcb => bank::KEY_PREFIX.into(),
        None => keys::NAME.into(),
    }
}
