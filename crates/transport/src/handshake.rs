//! The transport handshake. Each stream starts with a hello that identifies the cluster, the sender
//! and the receiver. The receiver rejects the stream on any mismatch.
//!
//! A different store or cluster can take over an address, for example when a port is reused or a
//! data directory is copied. Messages from the wrong store would break the safety of Raft
//! elections. Two processes with the same store ID would break it too. Once a newer incarnation of
//! a store has connected, streams from its older incarnations are therefore rejected.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use proto::internal::StreamHello;
use tonic::Status;
use types::{ClusterId, StoreId, sync::Mutex};

use crate::{Shared, wire};

/// The maximum number of senders to track. For any further senders, rejections are not logged and
/// incarnations are not compared.
const TRACKED_SENDERS_MAX: usize = 1000;

/// The store process at the sending end of a stream.
#[derive(Debug)]
pub(crate) struct RemoteStore {
    pub(crate) store: StoreId,
    incarnation: u64,
    /// The newest incarnation of the sending store that has connected so far.
    latest: Arc<AtomicU64>,
}

impl RemoteStore {
    /// Checks that no newer incarnation of the sending store has connected.
    ///
    /// # Errors
    /// Returns FAILED_PRECONDITION if this sender has been superseded.
    pub(crate) fn check(&self) -> Result<(), Status> {
        if self.latest.load(Ordering::Relaxed) <= self.incarnation {
            return Ok(());
        }
        let store = self.store;
        Err(Status::failed_precondition(format!("a newer process of store {store} has connected")))
    }
}

/// The newest known incarnation of each sending store.
#[derive(Debug, Default)]
pub(crate) struct RemoteStores(Mutex<BTreeMap<StoreId, Arc<AtomicU64>>>);

impl RemoteStores {
    fn register(&self, store: StoreId, incarnation: u64) -> RemoteStore {
        let mut known = self.0.lock();
        let latest = match known.get(&store) {
            Some(latest) => Arc::clone(latest),
            None => {
                let latest = Arc::new(AtomicU64::new(0));
                if known.len() < TRACKED_SENDERS_MAX {
                    known.insert(store, Arc::clone(&latest));
                }
                latest
            }
        };
        latest.fetch_max(incarnation, Ordering::Relaxed);
        RemoteStore { store, incarnation, latest }
    }
}

impl Shared {
    /// Builds the hello for a stream to the store `to`.
    pub(crate) fn hello(&self, to: StoreId) -> StreamHello {
        StreamHello {
            version: wire::VERSION,
            cluster_id: self.cluster.0,
            from_store: self.store_id.0,
            to_store: to.0,
            incarnation: self.incarnation,
        }
    }

    /// Validates the hello of an incoming stream and returns the sender.
    ///
    /// # Errors
    /// Returns INVALID_ARGUMENT if the hello is missing. Returns FAILED_PRECONDITION if the
    /// protocol version, cluster or destination store does not match, if the sender's store ID is
    /// invalid, or if the sender has been superseded by a newer incarnation.
    pub(crate) fn check_hello(&self, hello: Option<StreamHello>) -> Result<RemoteStore, Status> {
        let Some(hello) = hello else {
            return Err(Status::invalid_argument("stream does not start with a hello"));
        };
        let StreamHello { version, cluster_id, from_store, to_store, incarnation } = hello;

        let problem = if version < wire::VERSION {
            format!(
                "store {from_store} is too old to run beside this store: it uses transport version \
                 {version}, not {}; stop every node of the cluster, then start them all with the \
                 new binary",
                wire::VERSION
            )
        } else if version > wire::VERSION {
            format!(
                "store {from_store} uses transport version {version}, but this store supports only \
                 version {}; upgrade store {}",
                wire::VERSION,
                self.store_id
            )
        } else if ClusterId(cluster_id) != self.cluster {
            format!(
                "this store belongs to cluster {}, but the stream is for cluster {cluster_id}",
                self.cluster
            )
        } else if StoreId(to_store) != self.store_id {
            format!("this is store {}, but the stream is for store {to_store}", self.store_id)
        } else if StoreId(from_store) == self.store_id || from_store == 0 {
            format!(
                "sender has an invalid or duplicate store ID {from_store}: was a data directory \
                 copied?"
            )
        } else {
            let remote = self.remotes.register(StoreId(from_store), incarnation);
            return remote.check().map(|()| remote);
        };
        Err(Status::failed_precondition(problem))
    }
}

/// The last logged rejection of each sender, used to suppress duplicate log messages.
#[derive(Debug, Default)]
pub(crate) struct RejectionLog(Mutex<BTreeMap<u64, String>>);

impl RejectionLog {
    /// Records a rejection of `sender`, and returns true if it should be logged.
    pub(crate) fn is_new(&self, sender: u64, problem: &str) -> bool {
        let mut known = self.0.lock();
        let has_capacity = known.len() < TRACKED_SENDERS_MAX;
        match known.get_mut(&sender) {
            Some(last) if last == problem => false,
            Some(last) => {
                problem.clone_into(last);
                true
            }
            None if has_capacity => {
                known.insert(sender, problem.to_owned());
                true
            }
            None => false,
        }
    }

    /// Clears the last rejection of `sender` after a successful handshake, so that the sender's
    /// next rejection is logged.
    pub(crate) fn clear(&self, sender: u64) {
        self.0.lock().remove(&sender);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_incarnation_supersedes_older_streams() {
        let remotes = RemoteStores::default();
        let first = remotes.register(StoreId(1), 5);
        first.check().unwrap();
        let again = remotes.register(StoreId(1), 5);
        let other = remotes.register(StoreId(2), 1);
        let later = remotes.register(StoreId(1), 6);
        for (remote, is_accepted) in [(first, false), (again, false), (other, true), (later, true)]
        {
            assert_eq!(remote.check().is_ok(), is_accepted, "{remote:?}");
        }
        assert!(remotes.register(StoreId(1), 0).check().is_err());
    }

    #[test]
    fn repeated_rejection_is_logged_once() {
        let rejections = RejectionLog::default();
        assert!(rejections.is_new(1, "wrong"));
        assert!(!rejections.is_new(1, "wrong"));
        assert!(rejections.is_new(2, "wrong"));
        assert!(rejections.is_new(1, "wrong in another way"));
        rejections.clear(1);
        assert!(rejections.is_new(1, "wrong in another way"));
        for sender in 0..2 * TRACKED_SENDERS_MAX as u64 {
            rejections.is_new(sender, "many");
        }
        assert!(!rejections.is_new(u64::MAX, "one too many"));
    }
}
