//! How a process without data becomes a member of a scheduler.
//!
//! One of several first members begins the cluster, alone, and takes the others in as it would later ones: so there is
//! one way to join, and one cluster id before anybody is told of one. It is the one whose address comes first in their
//! order, and it begins when most of them have said that they know of no cluster. Somebody who has lost its disk so
//! finds the cluster that the others have, and is no longer who it was.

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

/// The time between two looks at others that are not there yet.
const PAUSE: Duration = Duration::from_millis(200);

/// How often a member is asked that knows somebody else at this address. Until it has missed him, it can't know that he has
/// lost his disk, and is here.
const ASKED_WHILE_KNOWN: usize = 25;

/// How long a question may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Says that there is no cluster here yet.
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

    /// A leader that has lost its disk is asked itself to take itself in, until the others have another leader.
    async fn take_in(&self, _: Request<TakeInRequest>) -> Result<Response<TakeInResponse>, Status> {
        Err(Status::unavailable("this scheduler is no member yet"))
    }
}

/// Whether the folder `dir` is to become that of a member of a scheduler which has others.
///
/// # Errors
/// It can't be read.
pub(crate) fn must_begin(config: &Config, fs: &dyn Fs, dir: &Path) -> Result<bool, StartError> {
    let others = !config.scheduler.join.is_empty() || 1 < first_members(config).len();
    Ok(others && !scheduler::exists(fs, dir)?)
}

/// Makes `dir` that of a member of the cluster that it is to join, as soon as somebody takes it in. Returns without
/// having done anything if this process, whose scheduler is at `address`, is to begin a new cluster.
///
/// # Errors
/// The cluster refuses it; the settings contradict those of others.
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
    tracing::info!(member = member_id, %cluster_id, "this scheduler was taken in");
    Ok(())
}

fn first_members(config: &Config) -> BTreeSet<String> {
    config.scheduler.initial_cluster.iter().cloned().collect()
}

/// What the first members know.
enum Found {
    /// These have a cluster.
    Cluster(Vec<String>),
    /// None of them does, and this process is the one to begin.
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
            "scheduler.initial-cluster is {all}, and this scheduler is at {own}"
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
                        "scheduler.initial-cluster is {theirs} at {other}, and not the same here"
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

/// Asks who is there; nobody is no answer.
pub(crate) async fn introduce(address: &str, security: &Security) -> Option<IntroduceResponse> {
    let asked = async {
        let way = client::dial::Way::to(address, DIAL_TIMEOUT, security).ok()?;
        let channel = way.connect().await.ok()?;
        let answer = MembersClient::new(channel).introduce(IntroduceRequest {}).await;
        answer.ok().map(Response::into_inner)
    };
    tokio::time::timeout(TIMEOUT, asked).await.ok()?
}

/// Asks the members that are known to take this process in, until one does.
async fn join(
    config: &Config,
    known: &[String],
    address: &str,
    api_source: ApiModeSource,
    security: &Security,
) -> Result<(ClusterId, u64, ApiMode), StartError> {
    // Only a name that somebody has chosen must be the member's own.
    let name = if config.node.name == Config::default().node.name {
        String::new()
    } else {
        config.node.name.clone()
    };
    let (mut said, mut known_for, mut api_mode) = (None, 0, config.storage.api);
    loop {
        // Anew each time: a name may lead elsewhere by now.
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
                    tracing::info!(why, "this scheduler waits to be taken in");
                    said = Some(why);
                }
            }
            Err(error) if error.code() == Code::MemberKnown && known_for < ASKED_WHILE_KNOWN => {
                known_for += 1;
            }
            Err(error) if error.code() == Code::ApiVersionMismatch => {
                if api_source != ApiModeSource::Cluster {
                    let remedy = "remove storage.api from this scheduler's settings: it then adopts the cluster's mode";
                    return Err(refused(error).with_remedy(remedy));
                }
                // If this fails, the next attempt is rejected too and asks again.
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

/// Whether it is worth to ask again: the group is being prepared, or has no leader for the moment.
fn is_passing(code: Code) -> bool {
    matches!(code, Code::SchedulerUnreachable | Code::SchedulerFollows | Code::ServerIsBusy)
}
