//! Who speaks, to whom, in which cluster: said first on every stream, and refused if it is not so.
//!
//! An address may be that of another store than it was (a port used again, a data directory that was copied), or of
//! another cluster. Messages of a wrong store in a Raft group would break what its votes rest on. So would two processes
//! that speak for one store: once the later one has spoken, nobody listens to the earlier one any more.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use proto::internal::StreamHello;
use tonic::Status;
use types::{ClusterId, StoreId};

use super::{Shared, wire};

/// Senders of which something is remembered. Beyond them refusals are not logged, and processes not told apart.
const REMEMBERED: usize = 1000;

/// Who speaks on a stream.
#[derive(Debug)]
pub(super) struct Speaker {
    pub(super) store: StoreId,
    incarnation: u64,
    /// That of the latest process of the same store that has spoken.
    latest: Arc<AtomicU64>,
}

impl Speaker {
    /// Refuses to listen any longer once a later process speaks for the same store.
    ///
    /// # Errors
    /// FAILED_PRECONDITION.
    pub(super) fn check(&self) -> Result<(), Status> {
        if self.latest.load(Ordering::Relaxed) <= self.incarnation {
            return Ok(());
        }
        let store = self.store;
        Err(Status::failed_precondition(format!("a later process speaks for store {store}")))
    }
}

/// The latest process of each store that has spoken.
#[derive(Debug, Default)]
pub(super) struct Speakers(Mutex<BTreeMap<StoreId, Arc<AtomicU64>>>);

impl Speakers {
    fn hear(&self, store: StoreId, incarnation: u64) -> Speaker {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let latest = match known.get(&store) {
            Some(latest) => Arc::clone(latest),
            None => {
                let latest = Arc::new(AtomicU64::new(0));
                if known.len() < REMEMBERED {
                    known.insert(store, Arc::clone(&latest));
                }
                latest
            }
        };
        latest.fetch_max(incarnation, Ordering::Relaxed);
        Speaker { store, incarnation, latest }
    }
}

impl Shared {
    /// What this store says first to another one.
    pub(super) fn hello(&self, to: StoreId) -> StreamHello {
        StreamHello {
            version: wire::version(self.level.get()),
            cluster_id: self.cluster.0,
            from_store: self.own.0,
            to_store: to.0,
            incarnation: self.incarnation,
        }
    }

    /// Who speaks, if it may.
    ///
    /// # Errors
    /// FAILED_PRECONDITION, with what is wrong: it is of another version or cluster, means another store, or is not the latest
    /// process of its own.
    pub(super) fn check_hello(&self, hello: Option<StreamHello>) -> Result<Speaker, Status> {
        let Some(hello) = hello else {
            return Err(Status::invalid_argument("a stream begins with a hello"));
        };
        let StreamHello { version, cluster_id, from_store, to_store, incarnation } = hello;
        let problem = if !wire::VERSIONS.contains(&version) {
            let (oldest, newest) = (wire::VERSIONS.start(), wire::VERSIONS.end());
            format!("versions {oldest} to {newest} of the transport are known here, not {version}")
        } else if ClusterId(cluster_id) != self.cluster {
            format!("this is a store of cluster {}, not of {cluster_id}", self.cluster)
        } else if StoreId(to_store) != self.own {
            format!("this is store {}, not {to_store}", self.own)
        } else if StoreId(from_store) == self.own || from_store == 0 {
            format!("there is another store {from_store}: was a data directory copied?")
        } else {
            let speaker = self.speakers.hear(StoreId(from_store), incarnation);
            return speaker.check().map(|()| speaker);
        };
        Err(Status::failed_precondition(problem))
    }
}

/// Refusals that are logged: each sender's only if it differs from its last one.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<BTreeMap<u64, String>>);

impl Refusals {
    /// Whether the refusal of `sender` is worth a line.
    pub(super) fn is_new(&self, sender: u64, problem: &str) -> bool {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_room = known.len() < REMEMBERED;
        match known.get_mut(&sender) {
            Some(last) if last == problem => false,
            Some(last) => {
                problem.clone_into(last);
                true
            }
            None if has_room => {
                known.insert(sender, problem.to_owned());
                true
            }
            None => false,
        }
    }

    /// The sender was taken: a later refusal is news.
    pub(super) fn forget(&self, sender: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&sender);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_of_two_processes_is_not_heard_once_the_later_has_spoken() {
        let speakers = Speakers::default();
        let first = speakers.hear(StoreId(1), 5);
        first.check().unwrap();
        let (again, other) = (speakers.hear(StoreId(1), 5), speakers.hear(StoreId(2), 1));
        let later = speakers.hear(StoreId(1), 6);
        for (speaker, is_heard) in [(first, false), (again, false), (other, true), (later, true)] {
            assert_eq!(speaker.check().is_ok(), is_heard, "{speaker:?}");
        }
        assert!(speakers.hear(StoreId(1), 0).check().is_err());
    }

    #[test]
    fn a_refusal_is_news_once_until_it_changes_or_the_sender_was_taken() {
        let refusals = Refusals::default();
        assert!(refusals.is_new(1, "wrong"));
        assert!(!refusals.is_new(1, "wrong"));
        assert!(refusals.is_new(2, "wrong"));
        assert!(refusals.is_new(1, "wrong in another way"));
        refusals.forget(1);
        assert!(refusals.is_new(1, "wrong in another way"));
        for sender in 0..2 * REMEMBERED as u64 {
            refusals.is_new(sender, "many");
        }
        assert!(!refusals.is_new(u64::MAX, "one too many"));
    }
}
