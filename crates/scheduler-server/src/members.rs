//! Raft transport between scheduler members, and the procedure for joining a group.
//!
//! ```text
//!  scheduler ── Transport ──► send: one stream per member ── gRPC ──► receive ──► scheduler
//!      ▲     (never blocks)                                            (remote process)
//!      └── join: a process without data bootstraps a cluster, or asks a leader to add it
//! ```
//!
//! The transport is lossy. Messages are dropped if a queue is full or the member is unreachable,
//! and Raft retransmits as needed. Snapshots can be large, so each snapshot is sent over its own
//! connection.
//!
//! Every stream starts with a hello message that carries the cluster ID and the member IDs of the
//! sender and the receiver. The receiver rejects streams addressed to another cluster or member. If
//! the sender has been removed from the group, the receiver rejects the stream with an error that
//! says so.

pub(crate) mod api_mode;
pub(crate) mod copies;
pub(crate) mod echo;
mod forward;
pub(crate) mod join;
pub(crate) mod locate;
mod readiness;
mod receive;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use config::ApiModeSource;
use proto::internal::MemberHello;
use rpc::process::Process;
use scheduler_group::{SchedulerHandle, Transport};
use tls::Security;
use tokio::sync::mpsc;
use types::{ClusterId, StoreId, sync::Mutex};

use crate::recovery::foreign_stores::ForeignStores;
pub(crate) use forward::Forwarder;
pub(crate) use readiness::Readiness;
pub(crate) use receive::MembersService;
pub(crate) use send::run_sender;

/// Version of the protocol that scheduler members use to talk to each other.
const VERSION: u32 = 1;

/// Maximum size of a gRPC message from another scheduler member. The limit is high because one Raft
/// log entry can be large: all changes made while the previous disk write was in progress are
/// batched into a single entry.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Size of one snapshot chunk, in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;

/// Timeout for connecting to a member. If the timeout expires, the member is treated as
/// unreachable.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Outgoing Raft messages, queued for [`run_sender`].
pub(crate) type Queue = mpsc::Receiver<Vec<raft::Message>>;

/// Creates the callback that the scheduler calls to send Raft messages, and the queue that receives
/// those messages. The callback never blocks, and drops messages when the queue is full.
pub(crate) fn transport() -> (Transport, Queue) {
    const QUEUE_CAPACITY: usize = 1024;
    let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
    let transport = move |messages| {
        // Sending fails if the queue is full or the process is shutting down. Ignore the failure,
        // because Raft tolerates message loss.
        let _ = sender.try_send(messages);
    };
    (Arc::new(transport), queue)
}

/// This scheduler member's identity, and its knowledge of the other members' addresses. Clones
/// share state.
#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    scheduler: SchedulerHandle,
    address: String,
    security: Security,
    /// The addresses that other members have sent directly to this member, by member ID. A newly
    /// joined member has not received the replicated member list yet, so it relies on these
    /// addresses to respond to the leader.
    advertised: Arc<Mutex<BTreeMap<u64, String>>>,
    /// IDs of the members that this member has recently failed to reach. The task in `locate.rs`
    /// periodically empties this set and searches for those members' new addresses.
    unreachable: Arc<Mutex<BTreeSet<u64>>>,
    api_source: ApiModeSource,
    /// IDs of the other members that require a fixed API mode, because they have `storage.api` set.
    /// The first store to join a new cluster may choose the cluster's API mode only if this set is
    /// empty.
    requiring_api_mode: Arc<Mutex<BTreeSet<u64>>>,
    foreign_stores: Arc<Mutex<ForeignStores>>,
}

impl LocalMember {
    pub(crate) fn new(
        scheduler: SchedulerHandle,
        address: String,
        process: &Process,
    ) -> LocalMember {
        LocalMember {
            scheduler,
            address,
            security: process.access.security.clone(),
            advertised: Arc::default(),
            unreachable: Arc::default(),
            api_source: process.api_source,
            requiring_api_mode: Arc::default(),
            foreign_stores: Arc::new(Mutex::new(ForeignStores::new())),
        }
    }

    /// Records a call from a store of another cluster.
    pub(crate) fn on_foreign_store(&self, store: StoreId, cluster: ClusterId) {
        let is_empty = self.is_cluster_empty();
        self.foreign_stores.lock().record(store, cluster, is_empty);
    }

    /// Returns true if no store has joined the cluster. A member that still waits for its first
    /// snapshot cannot know that.
    fn is_cluster_empty(&self) -> bool {
        let is_empty = self
            .scheduler
            .inspect(|core| !core.voters().is_empty() && !core.state().is_bootstrapped().value);
        matches!(is_empty, Ok(true))
    }

    fn hello(&self, to: u64) -> MemberHello {
        MemberHello {
            version: VERSION,
            cluster_id: self.scheduler.cluster_id().0,
            from: self.scheduler.member_id(),
            to,
            address: self.address.clone(),
            adopts_api_mode: self.api_source == ApiModeSource::Cluster,
        }
    }

    /// Returns a member's address. An address that the member advertised directly takes precedence
    /// over the address in the replicated member list.
    fn address_of(&self, member: u64) -> Option<String> {
        let known = |core: &scheduler_group::Replicated| {
            core.state().members().get(&member).map(|member| member.address.clone())
        };
        let advertised = self.advertised.lock().get(&member).cloned();
        advertised.or_else(|| self.scheduler.inspect(known).ok().flatten())
    }

    /// Returns the IDs of the other members: those in the replicated member list, and those that
    /// have connected to this member. The member list alone is not enough, because it stays empty
    /// if this member is removed before it receives its first snapshot.
    fn other_member_ids(&self) -> Vec<u64> {
        let mut others: BTreeSet<u64> = self.advertised.lock().keys().copied().collect();
        let known = self
            .scheduler
            .inspect(|core| core.state().members().keys().copied().collect::<Vec<_>>());
        others.extend(known.unwrap_or_default());
        others.remove(&self.scheduler.member_id());
        others.into_iter().collect()
    }

    /// Returns all known addresses of scheduler members, including this member. Addresses that
    /// members advertised directly come first, because the replicated member list may be stale.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<String> = self.advertised.lock().values().cloned().collect();
        let known = self.scheduler.inspect(|core| {
            let members = core.state().members().values();
            members.map(|member| member.address.clone()).collect::<Vec<_>>()
        });
        all.extend(known.unwrap_or_default());
        all.push(self.address.clone());
        // Drop the placeholder address of an embedded scheduler that has no port.
        all.retain(|address| client::dial::host_port(address).is_ok());
        all
    }

    /// Records a member's current address in this process's memory, where it overrides the
    /// replicated member list. Waiting for the list to be updated could deadlock: the update needs
    /// a quorum, and the quorum may need the member whose address changed.
    pub(crate) fn record_address(&self, member: u64, address: &str) {
        self.advertised.lock().insert(member, address.to_owned());
    }

    /// Forgets the `address` that `member` advertised, after an attempt to connect to it has
    /// failed. Later attempts then use the address in the replicated member list. If `member` is
    /// not in that list, the advertised address is kept because it is the only one known.
    fn forget_address(&self, member: u64, address: &str) {
        let is_known =
            |core: &scheduler_group::Replicated| core.state().members().contains_key(&member);
        if self.scheduler.inspect(is_known).unwrap_or_default() {
            // Remove the entry only if it still holds the failed address. The member may have
            // advertised a new address during the connection attempt.
            self.advertised
                .lock()
                .retain(|id, advertised| (*id, advertised.as_str()) != (member, address));
        }
    }

    /// Marks a member as unreachable, so that the task in `locate.rs` searches for the member's new
    /// address.
    fn mark_unreachable(&self, member: u64) {
        self.unreachable.lock().insert(member);
    }

    fn take_unreachable(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unreachable.lock())
    }
}
