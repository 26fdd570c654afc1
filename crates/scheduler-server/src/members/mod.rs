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
mod forward;
pub(crate) mod join;
pub(crate) mod locate;
mod receive;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use config::ApiModeSource;
use proto::internal::MemberHello;
use rpc::process::Process;
use scheduler::{SchedulerHandle, Transport};
use tls::Security;
use tokio::sync::mpsc;

pub(crate) use forward::Forwarder;
pub(crate) use receive::MembersService;
pub(crate) use send::run_sender;

/// Version of the protocol between members.
const VERSION: u32 = 1;

/// Maximum size of an incoming message. A single log entry can be large because it holds all the
/// changes that accumulated while the disk was slow.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Size of one snapshot chunk, in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;

/// Timeout for connecting to a member. If the timeout expires, the member is treated as
/// unreachable.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Outgoing Raft messages, queued for [`run_sender`].
pub(crate) type Queue = mpsc::Receiver<Vec<raft::Message>>;

/// Creates the callback through which the scheduler sends messages, and the queue that the callback
/// writes to. Messages are dropped when the queue is full.
pub(crate) fn transport() -> (Transport, Queue) {
    const QUEUE_CAPACITY: usize = 1024;
    let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
    let transport = move |messages| {
        // Sending fails if the queue is full or the process is shutting down.
        let _ = sender.try_send(messages);
    };
    (Arc::new(transport), queue)
}

/// The local member's identity and its routes to the other members. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    scheduler: SchedulerHandle,
    address: String,
    security: Security,
    /// The addresses that other members have advertised directly to this member. A newly joined
    /// member has no member list yet, so these addresses are its only route to the leader.
    advertised: Arc<Mutex<BTreeMap<u64, String>>>,
    /// Members that have been unreachable since the last address search (see `locate.rs`).
    unreachable: Arc<Mutex<BTreeSet<u64>>>,
    api_source: ApiModeSource,
    /// Members that do not let the first store choose the API mode (see `api_mode.rs`).
    requiring_api_mode: Arc<Mutex<BTreeSet<u64>>>,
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
        }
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
        let known = |core: &scheduler::group::Replicated| {
            core.state().members().get(&member).map(|member| member.address.clone())
        };
        let advertised = self.advertised().get(&member).cloned();
        advertised.or_else(|| self.scheduler.inspect(known).ok().flatten())
    }

    /// Returns the IDs of the other members, including those known only from their hello messages.
    /// The replicated member list is not enough: it is empty if this member was removed before it
    /// received a snapshot.
    fn other_member_ids(&self) -> Vec<u64> {
        let mut others: BTreeSet<u64> = self.advertised().keys().copied().collect();
        let known = self
            .scheduler
            .inspect(|core| core.state().members().keys().copied().collect::<Vec<_>>());
        others.extend(known.unwrap_or_default());
        others.remove(&self.scheduler.member_id());
        others.into_iter().collect()
    }

    /// Returns all known member addresses. Advertised addresses come first because the replicated
    /// member list may be stale.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<String> = self.advertised().values().cloned().collect();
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

    /// Records a member's current address locally. The replicated member list may still have the
    /// old address, and updating the list may require a quorum that includes the member that moved.
    pub(crate) fn record_address(&self, member: u64, address: &str) {
        self.advertised().insert(member, address.to_owned());
    }

    /// Drops an advertised address after a failed connection attempt. Keeps the address if the
    /// member list has no entry to fall back on, since the member may come back at the same
    /// address.
    fn forget_address(&self, member: u64, address: &str) {
        let is_known =
            |core: &scheduler::group::Replicated| core.state().members().contains_key(&member);
        if self.scheduler.inspect(is_known).unwrap_or_default() {
            // A newer address may have arrived while the old one was being dialled.
            self.advertised()
                .retain(|id, advertised| (*id, advertised.as_str()) != (member, address));
        }
    }

    /// Marks a member as unreachable, so that the next address search includes it.
    fn mark_unreachable(&self, member: u64) {
        self.unreachable.lock().unwrap_or_else(PoisonError::into_inner).insert(member);
    }

    fn take_unreachable(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unreachable.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn advertised(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.advertised.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
