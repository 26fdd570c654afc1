//! Bootstraps a scheduler group, or joins one, when a process starts without data.
//!
//! One of the initial members bootstraps the cluster alone, and adds the other initial members like
//! any later member. As a result there is only one join path, and the cluster ID is fixed before
//! anyone sees it.
//!
//! The initial member whose address sorts first does the bootstrap, once a majority of the initial
//! members report that they know of no cluster. A member that has lost its disk therefore finds the
//! existing cluster, and joins it under a new member ID.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use client::scheduler::Scheduler;
use config::{ApiModeSource, Config, StartError};
use futures_util::future::join_all;
use proto::internal::{
    IntroduceRequest, IntroduceResponse, TakeInRequest, TakeInResponse,
    members_client::MembersClient, members_server::Members,
};
use rpc::{convert, process::blocking};
use runtime::Fs;
use tls::Security;
use tonic::{Request, Response, Status};
use types::{ApiMode, ClusterId, Code};

use super::{DIAL_TIMEOUT, locate::with_resolved};

/// Delay between attempts to find or join the cluster.
const PAUSE: Duration = Duration::from_millis(200);

/// How many times to retry a join that is rejected because a member is already registered at this
/// address. The leader cannot tell that the old member lost its disk and restarted here until it
/// has noticed that the old member is unresponsive.
const ASKED_WHILE_KNOWN: usize = 25;

/// Timeout for one RPC.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The `Members` service of a process that has not joined a cluster yet.
#[derive(Clone, Debug)]
pub(crate) struct Newcomer {
    first_members: Vec<String>,
}

impl Newcomer {
    pub(crate) fn new(config: &Config) -> Newcomer {
        Newcomer { first_members: first_members(config).into_iter().collect() }
    }
}

impl Members for Newcomer {
    async fn introduce(
        &self,
        _: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceResponse>, Status> {
        let first_members = self.first_members.clone();
        Ok(Response::new(IntroduceResponse { first_members, ..IntroduceResponse::default() }))
    }

    /// A former leader that has lost its disk receives its own join request until the other members
    /// elect a new leader.
    async fn take_in(&self, _: Request<TakeInRequest>) -> Result<Response<TakeInResponse>, Status> {
        Err(Status::unavailable("this scheduler has not joined a cluster yet"))
    }
}

/// Returns true if the configuration names other scheduler members and `dir` holds no scheduler
/// data yet.
///
/// # Errors
/// Fails if `dir` cannot be read.
pub(crate) fn must_begin(config: &Config, fs: &dyn Fs, dir: &Path) -> Result<bool, StartError> {
    let others = !config.scheduler.join.is_empty() || 1 < first_members(config).len();
    Ok(others && !scheduler::exists(fs, dir)?)
}

/// Joins the cluster, retrying until the leader adds this member, and then initialises `dir` for
/// the new member. Returns without doing anything if this process, whose scheduler is at `address`,
/// should bootstrap a new cluster instead.
///
/// # Errors
/// Fails if the cluster rejects the join, or if the settings conflict with those of other members.
pub(crate) async fn begin(
    config: &Arc<Config>,
    fs: Arc<dyn Fs>,
    dir: &Path,
    address: &str,
    api_source: ApiModeSource,
    security: &Security,
) -> Result<(), StartError> {
    let mut known = config.scheduler.join.clone();
    if known.is_empty() {
        match find_cluster(&first_members(config), address, security).await? {
            Found::Nothing => return Ok(()),
            Found::Cluster(members) => known = members,
        }
    }
    let (cluster_id, member_id, api_mode) =
        join(config, &known, address, api_source, security).await?;
    let dir = dir.to_owned();
    blocking(move || scheduler::create_joining(fs, &dir, cluster_id, api_mode, member_id)).await?;
    tracing::info!(member = member_id, %cluster_id, "joined the scheduler group");
    Ok(())
}

fn first_members(config: &Config) -> BTreeSet<String> {
    config.scheduler.initial_cluster.iter().cloned().collect()
}

/// The result of probing the initial members.
enum Found {
    /// The members at these addresses already belong to a cluster.
    Cluster(Vec<String>),
    /// No cluster was found, and this process should bootstrap one.
    Nothing,
}

async fn find_cluster(
    first: &BTreeSet<String>,
    own: &str,
    security: &Security,
) -> Result<Found, StartError> {
    let invalid = |why: String| StartError::new(Code::InvalidSetting, why);
    if !first.contains(own) {
        let all = Vec::from_iter(first.iter().map(String::as_str)).join(",");
        return Err(invalid(format!(
            "this scheduler's address {own} is not in scheduler.initial-cluster ({all})"
        )));
    }
    loop {
        let others: Vec<&String> = first.iter().filter(|other| *other != own).collect();
        let asked =
            others.iter().map(|other| async move { (*other, introduce(other, security).await) });
        let (mut members, mut newcomers) = (Vec::new(), 1);
        for (other, answer) in join_all(asked).await {
            match answer {
                Some(answer) if answer.cluster_id != 0 => members.push(other.clone()),
                Some(answer) if answer.first_members.iter().ne(first) => {
                    let theirs = answer.first_members.join(",");
                    return Err(invalid(format!(
                        "scheduler.initial-cluster mismatch: the scheduler at {other} is configured with {theirs}"
                    )));
                }
                Some(_) => newcomers += 1,
                None => {}
            }
        }
        if !members.is_empty() {
            return Ok(Found::Cluster(members));
        }
        if first.first().is_some_and(|first| first == own) && first.len() < 2 * newcomers {
            return Ok(Found::Nothing);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks the process at `address` for its cluster and member IDs. Returns `None` if it does not
/// respond.
pub(crate) async fn introduce(address: &str, security: &Security) -> Option<IntroduceResponse> {
    let asked = async {
        let way = client::dial::Way::to(address, DIAL_TIMEOUT, security).ok()?;
        let channel = way.connect().await.ok()?;
        let answer = MembersClient::new(channel).introduce(IntroduceRequest {}).await;
        answer.ok().map(Response::into_inner)
    };
    tokio::time::timeout(TIMEOUT, asked).await.ok()?
}

/// Asks the known members to add this process, retrying until the join succeeds or fails
/// permanently.
async fn join(
    config: &Config,
    known: &[String],
    address: &str,
    api_source: ApiModeSource,
    security: &Security,
) -> Result<(ClusterId, u64, ApiMode), StartError> {
    // Send the name only if it was set explicitly. Unlike the default name, an explicit name must
    // be unique.
    let name = if config.node.name == Config::default().node.name {
        String::new()
    } else {
        config.node.name.clone()
    };
    let (mut said, mut known_for, mut api_mode) = (None, 0, config.storage.api);
    loop {
        // Resolve on every attempt, because DNS records may have changed.
        let known = with_resolved(known).await;
        let members =
            Scheduler::with_security(known, TIMEOUT, security.clone()).map_err(refused)?;
        let taken = members.take_in(TakeInRequest {
            cluster_id: 0,
            name: name.clone(),
            address: address.to_owned(),
            api_mode: convert::api_mode_to_proto(api_mode).into(),
        });
        match taken.await {
            Ok(taken) => return Ok((members.cluster_id(), taken.member_id, api_mode)),
            Err(error) if is_passing(error.code()) => {
                let why = error.to_string();
                if said.as_ref() != Some(&why) {
                    tracing::info!(why, "waiting to join the scheduler group");
                    said = Some(why);
                }
            }
            Err(error) if error.code() == Code::MemberKnown && known_for < ASKED_WHILE_KNOWN => {
                known_for += 1;
            }
            Err(error) if error.code() == Code::ApiVersionMismatch => {
                if api_source != ApiModeSource::Cluster {
                    let remedy = "remove storage.api from this scheduler's settings so that it adopts the cluster's API mode";
                    return Err(refused(error).with_remedy(remedy));
                }
                // If this call fails, the next join attempt is rejected too and fetches the mode
                // again.
                if let Ok(state) = members.get_cluster_state().await {
                    api_mode = convert::api_mode(state.api_mode).ok_or_else(|| refused(error))?;
                }
            }
            Err(error) => return Err(refused(error)),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn refused(error: client::Error) -> StartError {
    match error {
        client::Error::Scheduler { code, message } => StartError::new(code, message),
        other => StartError::new(other.code(), other.to_string()),
    }
}

/// Returns true if the join should be retried, because the group is still starting or temporarily
/// has no leader.
fn is_passing(code: Code) -> bool {
    matches!(code, Code::SchedulerUnreachable | Code::SchedulerFollows | Code::ServerIsBusy)
}
