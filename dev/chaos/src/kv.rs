//! The raw key-value interface that the workloads use, and the classification of its failures.
//!
//! A definite failure (Jepsen's `:fail`) means that the request had no effect. Every other failure
//! is indeterminate (Jepsen's `:info`). When in doubt, an implementation must return
//! [`Failure::Unknown`]. If it wrongly returned [`Failure::Rejected`] for a write that took effect,
//! the checkers would report a false violation.

use std::{fmt, future::Future};

use bytes::Bytes;

/// The outcome of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The call definitely had no effect. The message starts with the error code (such as
    /// `TK6002`), if the error has a code.
    Rejected(String),
    /// The call definitely had no effect because of a transaction conflict. Conflicts are expected,
    /// and a new transaction may succeed.
    Conflict(String),
    /// The outcome is indeterminate. The call may have taken effect, or may do so later.
    Unknown(String),
}

impl Failure {
    /// Returns true if the call had no effect and never will.
    pub fn is_definite(&self) -> bool {
        !matches!(self, Failure::Unknown(_))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Conflict(reason) => write!(f, "conflict: {reason}"),
            Failure::Rejected(reason) => write!(f, "rejected: {reason}"),
            Failure::Unknown(reason) => write!(f, "outcome unknown: {reason}"),
        }
    }
}

impl std::error::Error for Failure {}

/// The result of a client call.
pub type CallResult<T> = Result<T, Failure>;

/// The response to a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swapped {
    /// Whether the comparison succeeded and the new value was written.
    pub succeeded: bool,
    /// The value before the operation.
    pub previous: Option<Bytes>,
}

/// A raw key-value client for one cluster. Clones share the connection.
pub trait Kv: Clone + Send + Sync + 'static {
    /// Reads the value of `key`.
    fn get(&self, key: Bytes) -> impl Future<Output = CallResult<Option<Bytes>>> + Send;

    /// Writes `value` to `key`.
    fn put(&self, key: Bytes, value: Bytes) -> impl Future<Output = CallResult<()>> + Send;

    /// Deletes `key`.
    fn delete(&self, key: Bytes) -> impl Future<Output = CallResult<()>> + Send;

    /// Sets `key` to `value` if its current value is `previous`.
    fn compare_and_swap(
        &self,
        key: Bytes,
        previous: Option<Bytes>,
        value: Bytes,
    ) -> impl Future<Output = CallResult<Swapped>> + Send;

    /// Returns up to `limit` pairs in key order, starting at `start`.
    fn scan(
        &self,
        start: Bytes,
        limit: u32,
    ) -> impl Future<Output = CallResult<Vec<(Bytes, Bytes)>>> + Send;

    /// Fetches a timestamp from the TSO.
    fn timestamp(&self) -> impl Future<Output = CallResult<u64>> + Send;

    /// Allocates a cluster-wide unique ID.
    fn id(&self) -> impl Future<Output = CallResult<u64>> + Send;
}

#[cfg(test)]
pub(crate) mod fake {
    //! An in-memory key-value store with injectable bugs, for testing the checkers.

    use std::{collections::BTreeMap, sync::Arc};

    use types::sync::Mutex;

    use super::*;

    /// The bug that the fake exhibits.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) enum Fault {
        #[default]
        None,
        /// Acknowledges every hundredth put without applying it.
        DropsPuts,
        /// Acknowledges every tenth delete without applying it.
        DropsDeletes,
        /// Applies every compare-and-swap without comparing.
        SwapsBlindly,
        /// Allocates duplicate IDs.
        RepeatsIds,
        /// Always returns the same timestamp.
        RepeatsTimestamps,
        /// Omits the first key of every scan.
        OmitsScanKeys,
        /// Reports every write as indeterminate, and applies half of them.
        IndeterminateWrites,
        /// Returns the previous value for every twentieth get.
        ReadsStale,
    }

    #[derive(Debug, Default)]
    struct State {
        data: BTreeMap<Bytes, Bytes>,
        /// The value of each key before its latest write.
        before: BTreeMap<Bytes, Option<Bytes>>,
        gets: u64,
        calls: u64,
        deletes: u64,
        clock: u64,
        ids: u64,
    }

    #[derive(Clone, Debug, Default)]
    pub(crate) struct Fake {
        state: Arc<Mutex<State>>,
        fault: Fault,
    }

    impl Fake {
        pub(crate) fn new(fault: Fault) -> Fake {
            Fake { state: Arc::default(), fault }
        }

        fn write(&self, key: Bytes, value: Option<Bytes>) -> CallResult<()> {
            let mut state = self.state.lock();
            state.calls += 1;
            state.deletes += u64::from(value.is_none());

            let dropped = match self.fault {
                Fault::DropsPuts => value.is_some() && state.calls.is_multiple_of(100),
                Fault::DropsDeletes => value.is_none() && state.deletes.is_multiple_of(10),
                Fault::IndeterminateWrites => state.calls.is_multiple_of(2),
                _ => false,
            };
            if !dropped {
                let before = state.data.get(&key).cloned();
                state.before.insert(key.clone(), before);
                match value {
                    Some(value) => state.data.insert(key, value),
                    None => state.data.remove(&key),
                };
            }

            if self.fault == Fault::IndeterminateWrites {
                Err(Failure::Unknown("injected failure".into()))
            } else {
                Ok(())
            }
        }
    }

    impl Kv for Fake {
        async fn get(&self, key: Bytes) -> CallResult<Option<Bytes>> {
            tokio::task::yield_now().await;
            let mut state = self.state.lock();
            state.gets += 1;
            if self.fault == Fault::ReadsStale && state.gets.is_multiple_of(20) {
                return Ok(state.before.get(&key).cloned().flatten());
            }
            Ok(state.data.get(&key).cloned())
        }

        async fn put(&self, key: Bytes, value: Bytes) -> CallResult<()> {
            tokio::task::yield_now().await;
            self.write(key, Some(value))
        }

        async fn delete(&self, key: Bytes) -> CallResult<()> {
            tokio::task::yield_now().await;
            self.write(key, None)
        }

        async fn compare_and_swap(
            &self,
            key: Bytes,
            previous: Option<Bytes>,
            value: Bytes,
        ) -> CallResult<Swapped> {
            tokio::task::yield_now().await;
            let mut state = self.state.lock();
            let found = state.data.get(&key).cloned();
            if self.fault == Fault::SwapsBlindly {
                state.data.insert(key, value);
                return Ok(Swapped { succeeded: true, previous });
            }
            let succeeded = found == previous;
            if succeeded {
                state.before.insert(key.clone(), found.clone());
                state.data.insert(key, value);
            }
            Ok(Swapped { succeeded, previous: found })
        }

        async fn scan(&self, start: Bytes, limit: u32) -> CallResult<Vec<(Bytes, Bytes)>> {
            let state = self.state.lock();
            let skipped = usize::from(self.fault == Fault::OmitsScanKeys);
            let pairs = state.data.range(start..).skip(skipped).take(limit as usize);
            Ok(pairs.map(|(key, value)| (key.clone(), value.clone())).collect())
        }

        async fn timestamp(&self) -> CallResult<u64> {
            let mut state = self.state.lock();
            state.clock += u64::from(self.fault != Fault::RepeatsTimestamps || state.clock == 0);
            Ok(state.clock)
        }

        async fn id(&self) -> CallResult<u64> {
            let mut state = self.state.lock();
            state.ids += 1;
            Ok(if self.fault == Fault::RepeatsIds { state.ids % 5 } else { state.ids })
        }
    }
}
