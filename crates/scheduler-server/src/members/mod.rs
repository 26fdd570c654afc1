//! The members of a scheduler: what carries their messages, and how a process becomes one of them.
//!
//! ```text
//!  scheduler ── Carrier ──► send: a stream to each member ── gRPC ──► receive ──► scheduler
//!      ▲    (never waits)                                                (the other process)
//!      └── begin: a process without data founds a cluster, or is taken in by the leader of one
//! ```
//!
//! Lossy throughout: what does not fit or can't go is dropped, and Raft sends again what matters. A state, which may be
//! large, has a connection for itself. Streams begin with the names of the cluster and of both members; nothing comes
//! through that was meant for somebody else, and whoever was removed is told so.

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
use scheduler::{Carrier, SchedulerHandle};
use tls::Security;
use tokio::sync::mpsc;

pub(crate) use forward::Forward;
pub(crate) use receive::MembersService;
pub(crate) use send::carry;

/// The version of the messages.
const VERSION: u32 = 1;

/// Bytes of one message that are taken: an entry has what has collected while a disk was slow.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Bytes of a state in one message.
const STATE_PART_BYTES: usize = 512 << 10;

/// How long it may take to reach a member. A leader that can't reach one in that time goes on without it.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// What the scheduler wants sent, on its way to [`carry`].
pub(crate) type Queue = mpsc::Receiver<Vec<raft::Message>>;

/// A way out for messages, and where they come out. What does not fit is lost.
pub(crate) fn carrier() -> (Carrier, Queue) {
    const WAITING_MAX: usize = 1024;
    let (sender, queue) = mpsc::channel(WAITING_MAX);
    let carrier = move |messages| {
        // After the end of the process nobody takes them.
        let _ = sender.try_send(messages);
    };
    (Arc::new(carrier), queue)
}

/// This member, as it speaks to others. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Own {
    scheduler: SchedulerHandle,
    address: String,
    security: Security,
    /// Where members have said that they are. One that has just joined knows no other way to the leader.
    heard: Arc<Mutex<BTreeMap<u64, String>>>,
    /// Members that could not be reached since the last search (`locate.rs`).
    unreachable: Arc<Mutex<BTreeSet<u64>>>,
    api_source: ApiModeSource,
    /// Members that do not accept the first store's API mode (`api_mode.rs`).
    requiring_api_mode: Arc<Mutex<BTreeSet<u64>>>,
}

impl Own {
    pub(crate) fn new(scheduler: SchedulerHandle, address: String, process: &Process) -> Own {
        Own {
            scheduler,
            address,
            security: process.access.security.clone(),
            heard: Arc::default(),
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

    /// Where a member is: as it has said itself, or as the group knows it.
    fn address_of(&self, member: u64) -> Option<String> {
        let known = |core: &scheduler::group::Replicated| {
            core.state().members().get(&member).map(|member| member.address.clone())
        };
        let heard = self.heard().get(&member).cloned();
        heard.or_else(|| self.scheduler.look(known).ok().flatten())
    }

    /// The other members. One that was removed before it had the group's state knows whom it has heard.
    fn others(&self) -> Vec<u64> {
        let mut others: BTreeSet<u64> = self.heard().keys().copied().collect();
        let known =
            self.scheduler.look(|core| core.state().members().keys().copied().collect::<Vec<_>>());
        others.extend(known.unwrap_or_default());
        others.remove(&self.scheduler.member_id());
        others.into_iter().collect()
    }

    /// Where members may be reached, those first that have said so themselves: what the group knows may be older.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<String> = self.heard().values().cloned().collect();
        let known = self.scheduler.look(|core| {
            let members = core.state().members().values();
            members.map(|member| member.address.clone()).collect::<Vec<_>>()
        });
        all.extend(known.unwrap_or_default());
        all.push(self.address.clone());
        // One that has no port of its own says so.
        all.retain(|address| client::dial::host_port(address).is_ok());
        all
    }

    /// A member is at this address now. The group may not know it yet, or not without that member.
    pub(crate) fn hear(&self, member: u64, address: &str) {
        self.heard().insert(member, address.to_owned());
    }

    /// A member was not where it had said. If the group does not know better, it may be there again soon.
    fn forget(&self, member: u64, address: &str) {
        let is_known =
            |core: &scheduler::group::Replicated| core.state().members().contains_key(&member);
        if self.scheduler.look(is_known).unwrap_or_default() {
            // A newer address may have arrived while the old one was being dialled.
            self.heard().retain(|id, heard| (*id, heard.as_str()) != (member, address));
        }
    }

    /// Notes that a member could not be reached, so that the next search looks for it.
    fn mark_unreachable(&self, member: u64) {
        self.unreachable.lock().unwrap_or_else(PoisonError::into_inner).insert(member);
    }

    fn take_unreachable(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unreachable.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
