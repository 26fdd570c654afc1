//! What a cluster must do while a store is sick, and afterwards.

use std::{cell::Cell, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use check::history::Action;
use client::KeyLayout;
use tokio::time::{Instant, sleep};

use super::bulk;
use crate::{
    admin::Admin,
    connect::retry,
    dial::Tinykv,
    direct::{RAW, Regions, TXN},
    history::Recorder,
    kv::Kv,
    load,
    stage::Stage,
    txn_history::{self, TxnRecorder},
    txn_load,
    verify::HARNESS_TASK,
};

/// How long the cluster may take to react to a fault or to its end. Its longest timer is a minute.
pub(crate) const REACTION_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a region may fail requests. An eviction and the expiry of an abandoned lock each take
/// about 20 s.
const SERVING_TIMEOUT: Duration = Duration::from_secs(90);

/// The pause between two rounds of requests to all regions.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// What `tinykv status` must show about a sick store.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    Nothing,
    /// The store has one of these states or faults.
    Named(&'static [&'static str]),
    /// The store has one of these states or faults, and then loses all its leaders.
    NoLeaders(&'static [&'static str]),
}

/// The clients that check a cluster, while the [`Stage`] supervises its processes.
pub(super) struct Checks {
    pub(super) admin: Admin,
    pub(super) client: Tinykv,
    pub(super) regions: Regions,
    recorder: Recorder,
    txns: TxnRecorder,
    hold: Duration,
}

impl Checks {
    pub(super) fn new(stage: &Stage) -> Checks {
        Checks {
            admin: Admin::of(&stage.cluster),
            client: stage.client.clone(),
            regions: stage.regions.clone(),
            recorder: stage.recorder.clone(),
            txns: stage.txns.clone(),
            hold: stage.hold,
        }
    }

    /// Waits until the status of store `id` is as expected.
    pub(super) async fn reaction(&self, id: u64, expected: Expected) -> anyhow::Result<()> {
        let status = async || self.admin.status().await;
        if let Expected::Named(symptoms) | Expected::NoLeaders(symptoms) = expected {
            retry(REACTION_TIMEOUT, async || status().await?.check_names(id, symptoms)).await?;
        }
        if let Expected::NoLeaders(_) = expected {
            retry(REACTION_TIMEOUT, async || status().await?.check_no_leaders(id)).await?;
        }
        Ok(())
    }

    /// Waits until the cluster is healthy, and compares its replicas.
    pub(super) async fn recovery(&self) -> anyhow::Result<()> {
        wait_until_healthy(&self.admin).await?;
        self.admin.verify(REACTION_TIMEOUT).await
    }

    /// Sends rounds of requests to all regions. The last round starts after `reaction` and the
    /// hold time. Returns the timings for the report.
    pub(super) async fn serving_until(
        &self,
        reaction: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<String> {
        let begin = Instant::now();
        let is_over = Cell::new(false);
        let fault = async {
            reaction.await?;
            let reacted = begin.elapsed();
            sleep(self.hold).await;
            is_over.set(true);
            anyhow::Ok(reacted)
        };

        let rounds = async {
            let mut slowest = Duration::ZERO;
            while !is_over.get() {
                slowest = slowest.max(self.round().await?);
                sleep(ROUND_INTERVAL).await;
            }
            Ok(slowest.max(self.round().await?))
        };

        let (reacted, slowest) = tokio::try_join!(fault, rounds)?;
        Ok(format!("reaction after {reacted:.1?}, slowest region {slowest:.1?}"))
    }

    /// Reads and writes a key in every region that has data. Returns the longest time that a region
    /// took, including retries.
    async fn round(&self) -> anyhow::Result<Duration> {
        let mut raw_keys = Vec::from_iter((0..load::KEYS).map(load::key));
        raw_keys.extend((0..bulk::KEYS).map(bulk::key));
        raw_keys.dedup_by(|a, b| self.share_region(RAW, a, b));

        let txn_key = txn_history::key;
        let mut txn_numbers = Vec::from_iter(0..txn_history::KEYS);
        txn_numbers.dedup_by(|a, b| self.share_region(TXN, &txn_key(*a), &txn_key(*b)));

        let mut slowest = Duration::ZERO;
        for key in &raw_keys {
            let request = async || self.read_and_write(key).await;
            slowest = slowest.max(self.serve(RAW, key, request).await?);
        }
        for number in txn_numbers {
            let request = async || Ok(txn_load::update(&self.client, &self.txns, number).await?);
            slowest = slowest.max(self.serve(TXN, &txn_key(number), request).await?);
        }
        Ok(slowest)
    }

    /// Repeats a request for `key` until it succeeds, and returns the time that this took.
    async fn serve(
        &self,
        layout: KeyLayout,
        key: &Bytes,
        request: impl AsyncFnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<Duration> {
        let begin = Instant::now();
        retry(SERVING_TIMEOUT, request).await.with_context(|| {
            format!("the region of {key:?} stopped serving: {:?}", self.regions.locate(layout, key))
        })?;
        Ok(begin.elapsed())
    }

    async fn read_and_write(&self, key: &Bytes) -> anyhow::Result<()> {
        let invocation = self.recorder.invoke(HARNESS_TASK, key, Action::Read);
        let found = self.client.get(key.clone()).await?;
        self.recorder.read(invocation, found.as_deref());
        Ok(bulk::put(&self.client, &self.recorder, key).await?)
    }

    fn share_region(&self, layout: KeyLayout, a: &Bytes, b: &Bytes) -> bool {
        let region_id = |key| self.regions.locate(layout, key).map(|region| region.id);
        region_id(a) == region_id(b)
    }
}

/// Waits until `tinykv status` shows no problem and no eviction.
pub(crate) async fn wait_until_healthy(admin: &Admin) -> anyhow::Result<()> {
    retry(REACTION_TIMEOUT, async || admin.status().await?.check_recovered()).await
}
