//! Keeps a node from starting beside a node that is too old for it.
//!
//! A rolling upgrade works only from the previous release, at [`FeatureLevel::OLDEST`]. Any other
//! cluster must stop first, because this binary migrates a store's directory and raises the
//! cluster's level for good. The checks come before both steps, so the old binary can still open the
//! directory of a rejected node.
//!
//! Only a node that responds counts as running. A stopped cluster can therefore start in any order.
//! An old store that starts later is rejected when it registers, and an old member cannot decode
//! the raised level.

use std::{sync::Arc, time::Duration};

use client::{dial::Dialer, scheduler::Scheduler as Client, shell::http};
use config::{Config, StartError, StopCause};
use futures_util::future::{join, join_all};
use proto::{
    internal::{
        IntroduceRequest, WhoIsThereRequest, members_client::MembersClient,
        presence_client::PresenceClient,
    },
    pdpb,
};
use rpc::{
    net::listen,
    process::{Process, blocking},
};
use runtime::real::RealFs;
use scheduler::{Scheduler, Store, StoreFilter, is_old_release};
use scheduler_group::SchedulerHandle;
use store_server::{SchedulerClient, SchedulerError};
use tls::Security;
use tokio::time::timeout;
use tonic::transport::Channel;
use types::{ClusterId, Code, FeatureLevel, parse::address::host_port_with_tls};

/// The time limit of one probe. Machines that are down delay a start by no more than this.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The time between the checks of a running member whose cluster has not been raised yet.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Checks a starting store's scheduler.
///
/// # Errors
/// Returns `PeerTooOld`, or the reason why the scheduler has not responded. The store must not open
/// its directory in either case.
pub(super) async fn check_for_store(scheduler: &SchedulerClient) -> Result<(), StartError> {
    // A leader in this process has raised the level.
    let SchedulerClient::Remote(client) = scheduler.leader_client()? else { return Ok(()) };

    let level = cluster_level(&client).await.map_err(SchedulerError::from)?;
    if level >= FeatureLevel::OLDEST {
        let leader = client.describe_members().await.map_err(SchedulerError::from)?;
        if !leader.binary.is_empty() {
            return Ok(());
        }
    }

    let members = client.get_members(pdpb::GetMembersRequest::default()).await;
    let leader = members.map_err(SchedulerError::from)?.leader.unwrap_or_default();
    let url = leader.client_urls.first().map_or("", String::as_str);
    let address = host_port_with_tls(url).unwrap_or(url);
    earlier_member(address, client.security()).await.check(level)
}

/// Checks the nodes that a starting scheduler knows, without changing its directory.
///
/// # Errors
/// Returns `PeerTooOld` if one of them is running, and is too old.
pub(super) async fn check_for_scheduler(
    config: &Arc<Config>,
    security: &Security,
) -> Result<(), StartError> {
    let config = Arc::clone(config);
    let peers = blocking(move || Ok::<_, StartError>(Peers::at_startup(&config))).await?;
    peers.check(security).await
}

/// Stops the process if an old node starts while this member's cluster is below the oldest level.
/// Old members may elect one of themselves, and this member would raise the level after any later
/// election.
pub(super) async fn watch(scheduler: SchedulerHandle, process: Process) {
    let watching = async {
        loop {
            let peers = scheduler.inspect(|member| {
                let state = member.state();
                (state.level() < FeatureLevel::OLDEST).then(|| Peers::in_state(state))
            });
            let Ok(Some(peers)) = peers else { return };
            if let Err(error) = peers.check(&process.access.security).await {
                return process.stop(StopCause { code: error.code(), message: error.to_string() });
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::select! {
        () = watching => {}
        () = listen::until_draining(process.phase()) => {}
    }
}

/// The nodes that a scheduler must probe.
#[derive(Default)]
struct Peers {
    /// `None` if the scheduler has not joined a cluster yet.
    cluster_id: Option<ClusterId>,
    /// The cluster's level in the scheduler's own state, which may be outdated. `None` if the state
    /// has no stores.
    level: Option<FeatureLevel>,
    /// The addresses of the members.
    members: Vec<String>,
    stores: Vec<Store>,
}

/// A running node of an earlier release.
struct EarlierNode {
    name: String,
    /// The binary, as in `tinykv-0.4.0`, or `None` if the node's HTTP API has not named it.
    binary: Option<String>,
}

impl Peers {
    fn at_startup(config: &Config) -> Peers {
        let dir = config::scheduler_dir(&config.node.data_dir, 0);
        // The scheduler reports a bad key or a corrupt file when it opens the directory.
        let masters = config.master_keys().ok().filter(|_| !config.is_in_memory());
        match masters.map(|masters| scheduler_group::read_state(&RealFs, &dir, &masters)) {
            Some(Ok(state)) => Peers::in_state(&state),
            _ => Peers {
                members: [&config.scheduler.join[..], &config.scheduler.initial_cluster].concat(),
                ..Peers::default()
            },
        }
    }

    /// Returns no peers if the state shows that a rolling upgrade is possible, so that ordinary
    /// restarts wait for no probe.
    fn in_state(state: &Scheduler) -> Peers {
        let Ok(stores) = state.all_stores(StoreFilter::ExceptTombstone) else {
            return Peers::default();
        };
        let stores = stores.value.into_iter().map(|info| info.store);
        let stores: Vec<Store> = stores.filter(|store| store.binary().is_some()).collect();
        let had_old_store = stores.iter().filter_map(Store::binary).any(is_old_release);
        if state.level() >= FeatureLevel::OLDEST && !had_old_store {
            return Peers::default();
        }

        Peers {
            cluster_id: Some(state.cluster_id()),
            level: Some(state.level()),
            members: state.members().values().map(|member| member.address.clone()).collect(),
            stores,
        }
    }

    async fn check(&self, security: &Security) -> Result<(), StartError> {
        let members = self.members.iter().map(|it| probe_member(it, self.cluster_id, security));
        let stores = self.stores.iter().map(|it| probe_store(it, self.cluster_id, security));
        let (members, stores) = join(join_all(members), join_all(stores)).await;
        let earlier: Vec<EarlierNode> = members.into_iter().chain(stores).flatten().collect();
        if earlier.is_empty() {
            return Ok(());
        }

        // This member may have been down while the level was raised.
        let level = self.level.max(self.level_of_leader(security).await);
        earlier.iter().try_for_each(|node| node.check(level.unwrap_or(FeatureLevel::OLDEST)))
    }

    async fn level_of_leader(&self, security: &Security) -> Option<FeatureLevel> {
        let mut client = Client::with_security(&self.members, TIMEOUT, security.clone()).ok()?;
        if let Some(cluster_id) = self.cluster_id {
            client = client.of_cluster(cluster_id);
        }
        cluster_level(&client).await.ok()
    }
}

impl EarlierNode {
    /// Rejects the node unless a rolling upgrade is possible in a cluster at `level`.
    fn check(&self, level: FeatureLevel) -> Result<(), StartError> {
        let name = &self.name;
        let binary = self.binary.as_deref().unwrap_or("an earlier release");
        let oldest = FeatureLevel::OLDEST;
        let message = if is_old_release(binary) {
            format!("{name} runs {binary}, which is too old for a rolling upgrade")
        } else if level < oldest {
            format!(
                "{name} runs {binary} at feature level {level}, but a rolling upgrade needs level \
                 {oldest}"
            )
        } else {
            return Ok(());
        };
        Err(StartError::new(Code::PeerTooOld, message))
    }
}

async fn cluster_level(client: &Client) -> client::Result<FeatureLevel> {
    let level = FeatureLevel::from_wire(client.get_cluster_state().await?.feature_level);
    if level >= FeatureLevel::OLDEST {
        return Ok(level);
    }

    // Under the previous release, a cluster gets its level from its first store.
    let response = client.is_bootstrapped(pdpb::IsBootstrappedRequest::default()).await?;
    Ok(if response.bootstrapped { level } else { FeatureLevel::OLDEST })
}

/// Returns the member of the cluster at `address`, if it responds and runs an earlier release. Those
/// releases leave `binary` empty.
async fn probe_member(
    address: &str,
    cluster_id: Option<ClusterId>,
    security: &Security,
) -> Option<EarlierNode> {
    let mut member = MembersClient::new(connect(address, security)?);
    let found =
        timeout(TIMEOUT, member.introduce(IntroduceRequest {})).await.ok()?.ok()?.into_inner();
    let is_member = cluster_id.is_none_or(|id| id.0 == found.cluster_id);
    if !is_member || !found.binary.is_empty() {
        return None;
    }
    Some(earlier_member(address, security).await)
}

async fn earlier_member(address: &str, security: &Security) -> EarlierNode {
    let binary = http_field(address, "/pd/api/v1/status", "git_hash", security).await;
    // The field is empty before 0.2.0.
    let binary = binary.map(|binary| if binary.is_empty() { "tinykv-0.1".into() } else { binary });
    EarlierNode { name: format!("the scheduler at {address}"), binary }
}

/// Like [`probe_member`], for a store.
async fn probe_store(
    store: &Store,
    cluster_id: Option<ClusterId>,
    security: &Security,
) -> Option<EarlierNode> {
    let mut presence = PresenceClient::new(connect(&store.address, security)?);
    let is_earlier =
        match timeout(TIMEOUT, presence.who_is_there(WhoIsThereRequest {})).await.ok()? {
            Ok(found) => {
                let found = found.into_inner();
                cluster_id == Some(ClusterId(found.cluster_id)) && found.binary.is_empty()
            }
            // The initial release has no such RPC, and its stores registered without a `git_hash`.
            Err(status) => status.code() == tonic::Code::Unimplemented && store.git_hash.is_empty(),
        };
    if !is_earlier {
        return None;
    }

    // The registered binary is outdated if this member was down while the store was upgraded.
    let version = http_field(&store.status_address, "/status", "version", security).await;
    Some(EarlierNode {
        name: format!("store {} at {}", store.id, store.address),
        binary: version.map(|version| format!("tinykv-{version}")),
    })
}

fn connect(address: &str, security: &Security) -> Option<Channel> {
    Some(Dialer::to(address, TIMEOUT, security).ok()?.connect_lazy())
}

/// Returns a string field of the JSON document at `path`.
async fn http_field(address: &str, path: &str, field: &str, security: &Security) -> Option<String> {
    let response = http::send(security, address, &format!("GET {path}"), "", TIMEOUT).await.ok()?;
    let document: serde_json::Value = serde_json::from_str(&response.body).ok()?;
    Some(document[field].as_str()?.to_owned())
}
