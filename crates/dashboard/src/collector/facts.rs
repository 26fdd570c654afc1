//! Gathers the facts about the cluster when a page needs them.
//!
//! The leader provides the heartbeats, the operators and the regions. If no leader responds, the
//! regions come from this member's replicated state. All nodes are asked concurrently, so
//! unresponsive nodes cost one time limit in total.

use std::{collections::BTreeMap, time::Duration};

use health::{Faults, ImpairedStores, KeyFormat, RegionSummary, Summarizer, gc::GcState};
use proto::internal::{
    GetReportRequest, LeaderReport, ListRegionsRequest, NodeSecurity, ProbeRequest, RegionPage,
    ReportedRegion, StoreProbe, console_server::Console as _,
};
use scheduler_server::web::{Member, summarize_regions};
use tokio::time::Instant;
use tonic::{Request, Response};
use types::{Bytes, StoreId};

use crate::collector::{
    nodes::{Called, Nodes, Topology, call},
    service::{BATCH_REGIONS, ConsoleService},
};

/// How much a page needs to know about the regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Their counts. Regions that fit in one batch are listed anyway, so that all pages share a view.
    Counts,
    Regions,
}

/// Everything that the health of the cluster depends on.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) now_ms: u64,
    pub(crate) cluster_id: u64,
    pub(crate) topology: Topology,
    pub(crate) keys: KeyFormat,
    pub(crate) report: Called<LeaderReport>,
    /// All regions in key order, unless there is a `summary`.
    pub(crate) regions: Vec<ReportedRegion>,
    pub(crate) summary: Option<RegionSummary>,
    pub(crate) stores: BTreeMap<StoreId, Called<StoreProbe>>,
    pub(crate) members: BTreeMap<u64, Called<NodeSecurity>>,
    pub(crate) gc: Result<GcState, String>,
    pub(crate) faults: Called<Faults>,
    pub(crate) backups: health::Backups,
}

/// Returns the facts, and the time that listing the regions took. Returns `None` if the scheduler
/// has failed.
pub(crate) async fn gather(
    nodes: &Nodes,
    local: &ConsoleService,
    now_ms: u64,
    detail: Detail,
) -> Option<(Facts, Duration)> {
    let topology = nodes.topology()?;
    let keys = nodes.key_format()?;
    let backups = nodes.backups(now_ms)?;

    let is_listed = detail == Detail::Regions || topology.regions <= Some(BATCH_REGIONS as u64);
    let list = |remote| async move {
        if is_listed { regions(nodes, local, remote).await } else { Ok(Default::default()) }
    };
    let from_leader = async {
        let Some(leader) = &topology.leader else {
            return Err("no leader".to_owned());
        };
        let report = report(nodes, local, leader).await?;
        let remote = (!nodes.is_local(leader)).then_some(leader);
        Ok((report, list(remote).await?))
    };
    let (from_leader, stores, members, gc, faults) = tokio::join!(
        from_leader,
        nodes.probe_stores(&topology, ProbeRequest { is_detailed: true, ..Default::default() }),
        nodes.probe_members(&topology),
        nodes.gc_state(&topology, now_ms),
        nodes.faults(&topology),
    );

    // If the leader did not respond, fall back to this member's copy of the regions.
    let (report, (regions, cost)) = match from_leader {
        Ok((report, regions)) => (Ok(report), regions),
        Err(failure) => (Err(failure), list(None).await.ok()?),
    };
    let cluster_id = nodes.cluster_id();
    let mut facts = Facts {
        now_ms,
        cluster_id,
        topology,
        keys,
        report,
        regions,
        summary: None,
        stores,
        members,
        gc,
        faults,
        backups,
    };
    let cost = if is_listed { cost } else { summarize(nodes, &mut facts).await? };
    Some((facts, cost))
}

/// Adds the summary of the regions, which depends on the probes. Returns the time taken.
async fn summarize(nodes: &Nodes, facts: &mut Facts) -> Option<Duration> {
    let snapshot = crate::collector::view::snapshot(facts, Vec::new());
    let is_remote = facts.topology.leader.as_ref().is_some_and(|leader| !nodes.is_local(leader));
    if is_remote && facts.report.is_ok() {
        let started_at = Instant::now();
        match nodes.region_summary(&facts.topology, &ImpairedStores::of(&snapshot)).await {
            Ok(summary) => {
                facts.summary = Some(summary);
                return Some(started_at.elapsed());
            }
            Err(failure) => facts.report = Err(failure),
        }
    }

    let started_at = Instant::now();
    let summarizer = Summarizer::for_snapshot(&snapshot);
    let summary = summarize_regions(&nodes.pd, summarizer)
        .await
        .inspect_err(|error| tracing::debug!(?error, "failed to summarize the regions"));
    facts.summary = Some(summary.ok()?);
    Some(started_at.elapsed())
}

async fn report(nodes: &Nodes, local: &ConsoleService, leader: &Member) -> Called<LeaderReport> {
    let request = GetReportRequest { cluster_id: nodes.cluster_id() };
    if nodes.is_local(leader) {
        call(local.get_report(Request::new(request))).await
    } else {
        call(async { nodes.member(leader)?.get_report(request).await }).await
    }
}

/// Lists the regions of the member `remote`, or else of this member. Also returns the time taken.
async fn regions(
    nodes: &Nodes,
    local: &ConsoleService,
    remote: Option<&Member>,
) -> Called<(Vec<ReportedRegion>, Duration)> {
    let mut regions = Vec::new();
    let mut start_key = Bytes::new();
    let started_at = Instant::now();

    loop {
        let page = call(async {
            let Some(member) = remote else {
                return local.local_regions(start_key).map(Response::new);
            };
            let request = ListRegionsRequest { cluster_id: nodes.cluster_id(), start_key };
            nodes.member(member)?.list_regions(request).await
        });

        match append(&mut regions, page.await?) {
            Some(next) => start_key = next,
            None => return Ok((regions, started_at.elapsed())),
        }
        tokio::task::yield_now().await;
    }
}

/// Appends a page, and returns the start key of the next page, if there is one.
fn append(regions: &mut Vec<ReportedRegion>, page: RegionPage) -> Option<Bytes> {
    let start = &page.regions.first()?.region.as_ref()?.start_key;
    // If regions merged since the previous page, the new region replaces its parts.
    let overlaps =
        |old: &mut ReportedRegion| old.region.as_ref().is_none_or(|old| *start < old.end_key);
    while regions.pop_if(overlaps).is_some() {}
    let is_full = page.regions.len() >= BATCH_REGIONS;
    regions.extend(page.regions);
    let end = &regions.last()?.region.as_ref()?.end_key;
    (is_full && !end.is_empty()).then(|| end.clone())
}

#[cfg(test)]
mod tests {
    use proto::metapb;

    use super::*;

    #[test]
    fn merge_between_two_pages_leaves_no_overlap() {
        let region = |start: usize, end: usize| {
            let [start_key, end_key] = [start, end].map(|nth| format!("{nth:04}").into());
            let region = metapb::Region { start_key, end_key, ..Default::default() };
            ReportedRegion { region: Some(region), ..Default::default() }
        };
        let mut regions = Vec::new();
        let first = (0..BATCH_REGIONS).map(|nth| region(nth, nth + 1)).collect();
        assert_eq!(append(&mut regions, RegionPage { regions: first }).unwrap(), "1024");
        assert_eq!(append(&mut regions, RegionPage { regions: vec![region(1022, 1030)] }), None);
        assert_eq!(regions[1021..], [region(1021, 1022), region(1022, 1030)]);
    }
}
