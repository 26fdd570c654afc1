//! Decides whether nodes can stop without the loss of a quorum.
//!
//! Heartbeats are seconds to minutes old, and a new leader has none. A node therefore counts towards
//! a quorum only if it proves during the request that it has caught up. This module collects that
//! evidence, and [`Evidence`] judges the regions.

mod evidence;

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    extract::{Query, State},
    http::StatusCode,
};
use client::{
    dial::{self, Dialer},
    shell::http,
};
use futures_util::future::{join_all, try_join};
use health::api::StopVerdict;
use proto::{
    etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient},
    internal::{CheckStopRequest, CheckStopResponse, verify_client::VerifyClient},
    metapb,
};
use scheduler::{Store, StoreFilter, StoreInfo, StoreState};
use serde_json::Value;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tonic::transport::Channel;
use types::{
    KeyRange, Region,
    health::{ProblemKind, STALL_THRESHOLD},
    parse::address::Address,
};

use self::evidence::{Evidence, Reason, ReasonCode};
use super::{ApiError, call_core};
use crate::{
    members::{MESSAGE_BYTES_MAX, join::introduce},
    service::pd::{Member, PdService},
};

/// The number of regions that are checked, and thus woken, together.
const PAGE_REGIONS: usize = 256;

/// How long a page is retried, so that splits, merges and leader transfers can finish.
const RETRY_TIME: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A store waits 3 s for its replicas. Together, the limits fit into a client's default of 10 s.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(4);

/// Limits the concurrent checks, because each connects every store to every other store.
static CHECKS: Semaphore = Semaphore::const_new(4);

/// Checks the nodes that the parameters `store`, `scheduler` and `host` select.
pub(super) async fn check(
    State(pd): State<PdService>,
    Query(selectors): Query<Vec<(String, String)>>,
) -> Result<(StatusCode, Json<StopVerdict>), ApiError> {
    if selectors.is_empty() {
        return Err(ApiError::bad_request("no store, scheduler or host given"));
    }
    let _permit = CHECKS.acquire().await;
    let infos = call_core(&pd, |scheduler, _| scheduler.all_stores(StoreFilter::All)).await?;
    let stores: Vec<Store> = infos.iter().map(|info| info.store.clone()).collect();
    let members = pd.members()?.0;

    let mut stopping_stores = BTreeMap::new();
    let mut stopping_members = BTreeMap::new();
    for (kind, value) in &selectors {
        let selects = |role: &str, id: u64, address: &str| match kind.as_str() {
            "host" => is_on_host(address, value),
            _ => kind == role && (value.parse() == Ok(id) || value == address),
        };

        let mut is_known = false;
        for Store { id, address, state, .. } in &stores {
            // A tombstone's machine may now run another store under another name.
            let is_named = *state != StoreState::Tombstone || value.parse() == Ok(id.0);
            if is_named && selects("store", id.0, address) {
                stopping_stores.insert(id.0, format!("store {id} at {address}"));
                is_known = true;
            }
        }
        for Member { id, name, client_address: address, .. } in &members {
            if selects("scheduler", *id, address) || (kind == "scheduler" && value == name) {
                stopping_members.insert(*id, format!("scheduler {id} at {address}"));
                is_known = true;
            }
        }
        if !is_known {
            return Err(ApiError::bad_request(format!("no node matches {kind} {value:?}")));
        }
    }

    let mut reasons = Vec::new();
    if !stopping_stores.is_empty() {
        reasons = check_regions(&pd, &stores, stopping_stores.keys().copied().collect()).await?;
    }
    if !stopping_members.is_empty() {
        reasons.extend(check_members(&pd, stopping_members.keys().copied().collect()).await?);
    }

    for info in infos.iter().filter(|info| store_lacks_files(info)) {
        reasons.extend(stopping_stores.get(&info.store.id.0).map(|it| Reason::missing_files(it)));
    }
    for member in &members {
        if let Some(node) = stopping_members.get(&member.id)
            && member_lacks_files(&pd, member).await
        {
            reasons.push(Reason::missing_files(node));
        }
    }

    let ok = reasons.is_empty();
    let nodes = stopping_stores.into_values().chain(stopping_members.into_values()).collect();
    let status = if ok { StatusCode::OK } else { StatusCode::CONFLICT };
    let (codes, reasons) =
        reasons.into_iter().map(|it| (it.code.name().to_owned(), it.text)).unzip();
    Ok((status, Json(StopVerdict { ok, nodes, reasons, codes })))
}

fn store_lacks_files(info: &StoreInfo) -> bool {
    let mut problems = info.stats.iter().flat_map(|stats| &stats.health.problems).flatten();
    info.store.state != StoreState::Tombstone
        && problems.any(|it| it.kind == ProblemKind::MissingFiles)
}

/// A member that does not respond may already be down, and can always be stopped.
async fn member_lacks_files(pd: &PdService, member: &Member) -> bool {
    if member.id == pd.member().id {
        return pd.lacks_files();
    }
    let response = timeout(RETRY_TIME, introduce(&member.client_address, pd.security())).await;
    matches!(response, Ok(Some(response)) if response.lacks_files)
}

/// Returns whether `address` has this host. A DNS name also matches its first label.
fn is_on_host(address: &str, host: &str) -> bool {
    let is_host = |name: &str| name.eq_ignore_ascii_case(host.trim_matches(['[', ']']));
    address.parse().is_ok_and(|address: Address| {
        let label = address.host.split('.').next().filter(|label| label.parse::<u8>().is_err());
        is_host(&address.host) || label.is_some_and(is_host)
    })
}

/// Returns why regions need the `stopping` stores. Ends at the first page that has a reason.
async fn check_regions(
    pd: &PdService,
    stores: &[Store],
    stopping: Vec<u64>,
) -> Result<Vec<Reason>, ApiError> {
    let mut evidence = Evidence::new(stopping.clone());
    let mut request =
        CheckStopRequest { cluster_id: pd.cluster_id().0, stopping, ..Default::default() };
    let mut channels = BTreeMap::new();
    for store in stores.iter().filter(|store| store.state != StoreState::Tombstone) {
        channels.insert(store.id.0, connect(pd, &store.address));
        let address = store.address.clone();
        request.links.push(metapb::Store { id: store.id.0, address, ..Default::default() });
    }

    let mut page_started = Instant::now();
    loop {
        let rest = KeyRange { start: request.start_key.clone(), ..KeyRange::all() };
        let page =
            call_core(pd, |scheduler, _| scheduler.scan_regions(&rest, PAGE_REGIONS)).await?;
        let page: Vec<Region> = page.iter().map(|info| info.region.clone()).collect();
        let Some(last) = page.last() else { return Ok(vec![Reason::gap()]) };
        request.end_key = last.range.end.clone();

        let calls = channels.iter().map(|(&store_id, channel)| {
            let call = ask_store(channel.clone(), CheckStopRequest { store_id, ..request.clone() });
            async move { (store_id, call.await) }
        });
        let responses = join_all(calls).await;
        let reasons = evidence.judge(&request.start_key, page, responses);

        // Test the links only once, and wait for an unresponsive store only once.
        request.links.clear();
        channels.retain(|store, _| !evidence.has_failed(*store));

        if !reasons.is_empty() {
            if page_started.elapsed() > RETRY_TIME {
                return Ok(reasons);
            }
            sleep(RETRY_INTERVAL).await;
            continue;
        }

        if request.end_key.is_empty() {
            return Ok(Vec::new());
        }
        request.start_key = request.end_key.clone();
        page_started = Instant::now();
    }
}

async fn ask_store(
    channel: Result<Channel, String>,
    request: CheckStopRequest,
) -> Result<CheckStopResponse, String> {
    let mut client = VerifyClient::new(channel?).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match timeout(STORE_TIMEOUT, client.check_stop(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(dial::reason(&status)),
        Err(_) => Err("it does not respond".to_owned()),
    }
}

/// Returns why the scheduler's Raft group needs the `stopping` members.
async fn check_members(pd: &PdService, stopping: Vec<u64>) -> Result<Option<Reason>, ApiError> {
    let (voters, raft) =
        pd.scheduler().inspect(|core| (core.voters().len(), core.raft_status()))?;
    let mut remaining = pd.members()?.0;
    remaining.retain(|member| !member.is_learner && !stopping.contains(&member.id));

    let checks = remaining.iter().map(|member| async {
        let check = try_join(ask_member(pd, member, &raft), count_links(pd, member, &remaining));
        let problem = match timeout(MEMBER_TIMEOUT, check).await {
            Ok(Ok(((), links))) if links > voters / 2 => return None,
            Ok(Ok(_)) => "it would reach no majority".to_owned(),
            Ok(Err(problem)) => problem,
            Err(_) => "it is catching up, or does not respond".to_owned(),
        };
        Some(format!("; scheduler {}: {problem}", member.id))
    });
    let problems: Vec<String> = join_all(checks).await.into_iter().flatten().collect();

    let live = remaining.len() - problems.len();
    let text = format!("the scheduler would have no quorum{}", problems.concat());
    Ok((live <= voters / 2).then_some(Reason { code: ReasonCode::SchedulerQuorum, text }))
}

/// Waits until `member` has applied what the leader had committed, and checks that it is ready.
async fn ask_member(pd: &PdService, member: &Member, leader: &raft::Status) -> Result<(), String> {
    let address = &member.client_address;
    let mut client = MaintenanceClient::new(connect(pd, address)?);
    loop {
        let status = client.status(StatusRequest {}).await;
        let status = status.map_err(|status| dial::reason(&status))?.into_inner();
        let identity = status.header.map(|header| (header.cluster_id, header.member_id));
        if identity != Some((pd.cluster_id().0, member.id)) || status.leader != leader.id {
            return Err("it does not follow the leader".to_owned());
        }
        if status.raft_applied_index >= leader.committed {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }

    let (details, probe) = tokio::join!(
        introduce(address, pd.security()),
        http::send(pd.security(), address, "GET /readyz", "", MEMBER_TIMEOUT),
    );
    let details = details.ok_or("it does not respond")?;
    if Duration::from_millis(details.disk_delay_ms) >= STALL_THRESHOLD || details.is_disk_full {
        return Err("its disk is hung or full".to_owned());
    }

    let is_ready = probe.map_err(|error| error.to_string())?.is_success();
    if is_ready { Ok(()) } else { Err("it is not ready".to_owned()) }
}

/// Returns how many of the `remaining` members `member` reaches, including itself.
async fn count_links(
    pd: &PdService,
    member: &Member,
    remaining: &[Member],
) -> Result<usize, String> {
    let request = "GET /pd/api/v1/health";
    let response = http::send(pd.security(), &member.client_address, request, "", MEMBER_TIMEOUT);
    let body = response.await.map_err(|error| error.to_string())?.body;
    let probes: Vec<Value> = serde_json::from_str(&body).map_err(|_| "it is not ready")?;

    let is_reached =
        |id: u64| probes.iter().any(|it| it["member_id"] == id && it["health"] == true);
    Ok(remaining.iter().filter(|other| is_reached(other.id)).count())
}

fn connect(pd: &PdService, address: &str) -> Result<Channel, String> {
    let dialer = Dialer::to(address, MEMBER_TIMEOUT, pd.security());
    dialer.map(|dialer| dialer.connect_lazy()).map_err(|error| error.to_string())
}
