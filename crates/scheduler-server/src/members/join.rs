//! Bootstraps a scheduler group, or joins an existing group, when a process starts without data.
//!
//! The *initial members* are the addresses in `scheduler.initial-cluster`. One of them bootstraps
//! the cluster as a single-member group. The others then join that group in the same way as members
//! that are added later. As a result there is only one code path for joining, and the cluster ID is
//! fixed before any other process sees it.
//!
//! The initial member whose address sorts first does the bootstrap, but only after a majority of
//! the initial members report that they do not belong to a cluster. If that member loses its disk
//! and restarts, it therefore does not bootstrap a second cluster. It finds the existing cluster,
//! and joins it under a new member ID.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use client::{
    dial::{Dialer, innermost},
    scheduler::Scheduler,
};
use config::{ApiModeSource, Config, StartError};
use futures_util::future::join_all;
use proto::internal::{
    IntroduceRequest, IntroduceResponse, TakeInRequest, TakeInResponse,
    members_client::MembersClient, members_server::Members,
};
use rpc::{convert, process::blocking};
use runtime::Fs;
use tls::Security;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status, transport::Channel};
use types::{ApiMode, ClusterId, Code};

use super::{DIAL_TIMEOUT, locate::with_resolved};

/// Delay between attempts to find or join the cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How many times to retry a join request that the leader rejects because a member is already
/// registered at this address. This happens when a member loses its disk and restarts at the same
/// address. A retry succeeds once the leader notices that the old member is unresponsive.
const MEMBER_KNOWN_RETRIES_MAX: usize = 25;

/// Timeout for each RPC to another scheduler member.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The delay before the first warning of a waiting scheduler. Members that start together usually
/// find each other sooner.
const REMINDER_DELAY: Duration = Duration::from_secs(2);

/// The maximum interval between the warnings of a waiting scheduler.
const REMINDER_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A stand-in for the `Members` gRPC service, served while this process has not joined a cluster
/// yet.
#[derive(Clone, Debug)]
pub(crate) struct JoiningService {
    initial_members: Vec<String>,
}

impl JoiningService {
    pub(crate) fn new(config: &Config) -> JoiningService {
        JoiningService { initial_members: initial_members(config).into_iter().collect() }
    }
}

impl Members for JoiningService {
    async fn introduce(
        &self,
        _: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceResponse>, Status> {
        let initial_members = self.initial_members.clone();
        Ok(Response::new(IntroduceResponse {
            first_members: initial_members,
            binary: rpc::BINARY.to_owned(),
            ..IntroduceResponse::default()
        }))
    }

    /// Rejects a request to add a member, because this process has not joined a cluster itself.
    ///
    /// The request may even come from this process. If this process was the leader and has
    /// restarted with an empty disk, the other members still report its address as the leader's
    /// until they hold an election.
    async fn take_in(&self, _: Request<TakeInRequest>) -> Result<Response<TakeInResponse>, Status> {
        Err(Status::unavailable("this scheduler has not joined a cluster yet"))
    }
}

/// Returns true if the configuration names other scheduler members and `dir` holds no scheduler
/// data yet.
///
/// # Errors
/// Fails if `dir` cannot be read.
pub(crate) fn must_join(config: &Config, fs: &dyn Fs, dir: &Path) -> Result<bool, StartError> {
    let has_other_members = !config.scheduler.join.is_empty() || initial_members(config).len() > 1;
    Ok(has_other_members && !scheduler_group::exists(fs, dir)?)
}

/// Joins the cluster, retrying until the leader adds this member, and then initialises `dir` for
/// the new member. `address` is this scheduler's own address. Does nothing if this process should
/// bootstrap a new cluster instead.
///
/// # Errors
/// Fails if the cluster rejects the join, or if the settings conflict with those of other members.
pub(crate) async fn join_unless_bootstrapping(
    config: &Arc<Config>,
    fs: Arc<dyn Fs>,
    dir: &Path,
    address: &str,
    api_source: ApiModeSource,
    security: &Security,
) -> Result<(), StartError> {
    let mut known = config.scheduler.join.clone();
    if known.is_empty() {
        match find_cluster(&initial_members(config), address, security).await? {
            Discovery::Bootstrap => return Ok(()),
            Discovery::Cluster(members) => known = members,
        }
    }
    let (cluster_id, member_id, api_mode) =
        join(config, &known, address, api_source, security).await?;
    let dir = dir.to_owned();
    let masters = config.master_keys()?;
    blocking(move || {
        scheduler_group::create_joining(fs, &dir, cluster_id, api_mode, member_id, &masters)
    })
    .await?;
    tracing::info!(member = member_id, %cluster_id, "joined the scheduler group");
    Ok(())
}

fn initial_members(config: &Config) -> BTreeSet<String> {
    config.scheduler.initial_cluster.iter().cloned().collect()
}

/// The result of asking the members in `scheduler.initial-cluster` whether a cluster already
/// exists.
enum Discovery {
    /// The members at these addresses already belong to a cluster.
    Cluster(Vec<String>),
    /// No cluster was found, and this process should bootstrap a new cluster.
    Bootstrap,
}

/// Spaces the warnings of a waiting scheduler at doubling intervals.
struct Reminders {
    started_at: Instant,
    next: Duration,
}

impl Reminders {
    fn start() -> Reminders {
        Reminders { started_at: Instant::now(), next: REMINDER_DELAY }
    }

    /// Returns the seconds since the start if a warning is due.
    fn due(&mut self) -> Option<u64> {
        let waited = self.started_at.elapsed();
        if waited < self.next {
            return None;
        }
        self.next = waited + waited.min(REMINDER_INTERVAL_MAX);
        Some(waited.as_secs())
    }
}

async fn find_cluster(
    initial: &BTreeSet<String>,
    own_address: &str,
    security: &Security,
) -> Result<Discovery, StartError> {
    let invalid = |reason: String| StartError::new(Code::InvalidSetting, reason);
    if !initial.contains(own_address) {
        let all = Vec::from_iter(initial.iter().map(String::as_str)).join(",");
        return Err(invalid(format!(
            "this scheduler's address {own_address} is not in scheduler.initial-cluster ({all})"
        )));
    }

    let mut reminders = Reminders::start();
    loop {
        let others: Vec<&String> = initial.iter().filter(|other| *other != own_address).collect();
        let probes = others
            .iter()
            .map(|other| async move { (*other, try_introduce(other, security).await) });
        let mut members = Vec::new();
        let mut unreachable = Vec::new();
        let mut uninitialized = 1;
        for (other, response) in join_all(probes).await {
            match response {
                Ok(response) if response.cluster_id != 0 => members.push(other.clone()),
                Ok(response) if response.first_members.iter().ne(initial) => {
                    let remote_members = response.first_members.join(",");
                    return Err(invalid(format!(
                        "scheduler.initial-cluster mismatch: the scheduler at {other} is \
                         configured with {remote_members}"
                    )));
                }
                Ok(_) => uninitialized += 1,
                Err(reason) => unreachable.push(format!("{other} ({reason})")),
            }
        }

        if !members.is_empty() {
            return Ok(Discovery::Cluster(members));
        }

        // Only the scheduler with the lowest address bootstraps, and only if a majority, including
        // itself, has no cluster yet.
        let is_first = initial.first().is_some_and(|first| first == own_address);
        if is_first && 2 * uninitialized > initial.len() {
            return Ok(Discovery::Bootstrap);
        }

        if let Some(waited_s) = reminders.due() {
            tracing::warn!(
                waited_s,
                unreachable = unreachable.join(", "),
                first_member = initial.first().map(String::as_str),
                "waiting for other schedulers: a new cluster starts once the first member of \
                 scheduler.initial-cluster reaches a majority"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Asks the process at `address` for its cluster and member IDs. Returns `None` if the process does
/// not respond.
pub(crate) async fn introduce(address: &str, security: &Security) -> Option<IntroduceResponse> {
    try_introduce(address, security).await.ok()
}

/// Like [`introduce`], but returns the reason for a failure.
async fn try_introduce(address: &str, security: &Security) -> Result<IntroduceResponse, String> {
    let probe = async {
        let channel = connect(address, security).await?;
        let response = MembersClient::new(channel).introduce(IntroduceRequest {}).await;
        response.map(Response::into_inner).map_err(|status| innermost(&status))
    };
    timeout(TIMEOUT, probe).await.unwrap_or_else(|_| Err("timed out".to_owned()))
}

/// Connects to the scheduler at `address`, or returns the root cause of the failure.
pub(super) async fn connect(address: &str, security: &Security) -> Result<Channel, String> {
    let dialer = Dialer::to(address, DIAL_TIMEOUT, security).map_err(|error| error.to_string())?;
    dialer.connect().await.map_err(|error| innermost(&error))
}

/// Asks the scheduler group at the `known` addresses to add this process as a member. Retries until
/// the request succeeds or fails permanently. Returns the cluster ID, the new member ID and the API
/// mode.
async fn join(
    config: &Config,
    known: &[String],
    address: &str,
    api_source: ApiModeSource,
    security: &Security,
) -> Result<(ClusterId, u64, ApiMode), StartError> {
    // Send the node name only if it was set explicitly. Member names must be unique, and several
    // nodes may share the default name.
    let name = if config.node.name == Config::default().node.name {
        String::new()
    } else {
        config.node.name.clone()
    };

    let mut reminders = Reminders::start();
    let mut last_logged = None;
    let mut member_known_retries = 0;
    let mut api_mode = config.storage.api;
    loop {
        // Resolve the host names again on every attempt, because DNS records may have changed.
        let known = with_resolved(known).await;
        let members =
            Scheduler::with_security(known, TIMEOUT, security.clone()).map_err(to_start_error)?;
        let added = members.add_member(TakeInRequest {
            cluster_id: 0,
            name: name.clone(),
            address: address.to_owned(),
            api_mode: convert::api_mode_to_proto(api_mode).into(),
        });

        match added.await {
            Ok(added) => return Ok((members.cluster_id(), added.member_id, api_mode)),
            Err(error) if is_retryable(error.code()) => {
                let reason = error.to_string();
                if let Some(waited_s) = reminders.due() {
                    tracing::warn!(waited_s, reason, "waiting to join the scheduler group");
                } else if last_logged.as_ref() != Some(&reason) {
                    tracing::info!(reason, "waiting to join the scheduler group");
                    last_logged = Some(reason);
                }
            }
            Err(error)
                if error.code() == Code::MemberKnown
                    && member_known_retries < MEMBER_KNOWN_RETRIES_MAX =>
            {
                member_known_retries += 1;
            }
            Err(error) if error.code() == Code::ApiVersionMismatch => {
                if api_source != ApiModeSource::Cluster {
                    let remedy = "remove storage.api from this scheduler's settings so that it adopts the \
                         cluster's API mode";
                    return Err(to_start_error(error).with_remedy(remedy));
                }
                // Adopt the cluster's API mode for the next attempt. If this fetch fails, the next
                // attempt gets the same mismatch error and fetches again.
                if let Ok(state) = members.get_cluster_state().await {
                    api_mode =
                        convert::api_mode(state.api_mode).ok_or_else(|| to_start_error(error))?;
                }
            }
            Err(error) => return Err(to_start_error(error)),
        }

        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn to_start_error(error: client::Error) -> StartError {
    match error {
        client::Error::Scheduler { code, message } => StartError::new(code, message),
        other => StartError::new(other.code(), other.to_string()),
    }
}

/// Returns true if a join that failed with `code` should be retried. These codes mean that the
/// scheduler group is still starting, is busy, or temporarily has no leader.
fn is_retryable(code: Code) -> bool {
    matches!(code, Code::SchedulerUnreachable | Code::SchedulerFollows | Code::ServerIsBusy)
}
