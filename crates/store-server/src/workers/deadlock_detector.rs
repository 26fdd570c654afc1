//! Distributed deadlock detection. One store, the *detector*, holds the wait-for graph of the whole
//! cluster. The other stores send their lock waits to the detector.
//!
//! As in TiKV, the detector is the store that leads the first region. When that leader changes, the
//! new detector starts with an empty graph. A waiter registers with the new detector when its
//! current wait times out and it retries. Lock wait timeouts resolve any deadlock that is missed in
//! the meantime.
//!
//! Each waiter opens its own stream to the detector, on a shared connection. The waiter's edges
//! are removed when the stream ends for any reason.

use std::{fmt, future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use proto::deadlock::{DeadlockRequest, DeadlockRequestType, deadlock_client::DeadlockClient};
use runtime::Clock;
use storage::Storage;
use tonic::transport::Channel;
use txn::{
    KeyError, WaitFor,
    deadlock::{Cycle, Deadlocks},
};
use types::{Code, TimeStamp, sync::Mutex};

use crate::{
    kv::txn::convert_txn,
    scheduler_client::{SchedulerClient, SchedulerError},
};

/// The timeout for connecting to the detector.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// This store's wait-for graph, and its connection to the current detector. Clones share the same
/// state.
#[derive(Clone)]
pub(crate) struct DeadlockDetector {
    inner: Arc<Inner>,
}

struct Inner {
    storage: Storage,
    scheduler: SchedulerClient,
    clock: Arc<dyn Clock>,
    graph: Mutex<Deadlocks>,
    /// The cached channel to the detector, used when the detector is another store.
    channel: Mutex<Option<Channel>>,
}

impl DeadlockDetector {
    pub(crate) fn new(
        storage: Storage,
        scheduler: SchedulerClient,
        clock: Arc<dyn Clock>,
    ) -> DeadlockDetector {
        let graph = Mutex::default();
        let channel = Mutex::default();
        let inner = Inner { storage, scheduler, clock, graph, channel };
        DeadlockDetector { inner: Arc::new(inner) }
    }

    /// Adds the `edges` of one waiter to the wait-for graph. The future completes with a deadlock
    /// error if an edge would create a cycle. If there is no cycle, the future never completes.
    /// Dropping the future removes the edges.
    pub(crate) async fn detect(&self, edges: Vec<WaitFor>) -> KeyError {
        if self.is_leader() {
            let mut session = self.session();
            for edge in edges {
                if let Some(cycle) = session.add_edge(edge.clone()) {
                    return cycle.into_error(&edge);
                }
            }
            return pending().await;
        }
        match self.detect_remote(edges).await {
            Ok(deadlock) => deadlock,
            Err(error) => {
                tracing::debug!(error = %error, "deadlock detection request failed");
                self.reset_channel();
                pending().await
            }
        }
    }

    /// Returns true if this store is the detector.
    pub(crate) fn is_leader(&self) -> bool {
        let storage = &self.inner.storage;
        let Some(first) = storage.region_at(&[]) else { return false };
        storage.raft().views().find(first.id).is_some_and(|view| view.leader_term.is_some())
    }

    /// Opens a session on the local graph. Dropping the session removes the edges that it added.
    pub(crate) fn session(&self) -> Session {
        Session { detector: self.clone(), edges: Vec::new() }
    }

    /// Returns all edges in the local graph.
    pub(crate) fn edges(&self) -> Vec<WaitFor> {
        self.inner.graph.lock().edges()
    }

    fn reset_channel(&self) {
        *self.inner.channel.lock() = None;
    }

    /// Sends `edges` to the store that leads the first region, and waits until that store reports a
    /// cycle.
    async fn detect_remote(&self, edges: Vec<WaitFor>) -> Result<KeyError, SchedulerError> {
        let channel = self.connect().await?;
        let request = |edge: WaitFor| DeadlockRequest {
            tp: DeadlockRequestType::Detect.into(),
            entry: Some(convert_txn::wait_to_proto(&edge)),
            ..DeadlockRequest::default()
        };

        // Keep the stream open after the last request, because closing it removes the edges.
        let requests = stream::iter(edges).map(request).chain(stream::pending());
        let mut responses = DeadlockClient::new(channel).detect(requests).await?.into_inner();

        match responses.next().await {
            Some(Ok(found)) => {
                let chain =
                    found.wait_chain.into_iter().map(convert_txn::wait_from_proto).collect();
                let edge = convert_txn::wait_from_proto(found.entry.unwrap_or_default());
                Ok(Cycle { chain, key: found.deadlock_key }.into_error(&edge))
            }
            Some(Err(status)) => Err(status.into()),
            None => Err(SchedulerError::new(
                Code::SchedulerUnreachable,
                "deadlock detector closed the stream",
            )),
        }
    }

    async fn connect(&self) -> Result<Channel, SchedulerError> {
        let Inner { scheduler, .. } = &*self.inner;
        let cached = self.inner.channel.lock().clone();
        if let Some(channel) = cached {
            return Ok(channel);
        }

        let unreachable = |reason: String| SchedulerError::new(Code::SchedulerUnreachable, reason);
        let leader = scheduler.first_region_leader().await?;
        let leader = leader.ok_or_else(|| unreachable("the first region has no leader".into()))?;
        let address = scheduler.store_address(leader).await?;

        let endpoint = client::dial::Dialer::to(&address, DIAL_TIMEOUT, scheduler.security())?;
        let channel = endpoint.connect().await;
        let channel = channel.map_err(|error| unreachable(client::dial::innermost(&error)))?;
        *self.inner.channel.lock() = Some(channel.clone());
        Ok(channel)
    }
}

/// The edges that one waiter or stream has added to the local graph. They are removed when the
/// session is dropped.
pub(crate) struct Session {
    detector: DeadlockDetector,
    edges: Vec<WaitFor>,
}

impl Session {
    /// Adds an edge to the graph. If the edge would create a cycle, does not add it and returns the
    /// cycle.
    pub(crate) fn add_edge(&mut self, edge: WaitFor) -> Option<Cycle> {
        let now = self.detector.inner.clock.monotonic().as_millis() as u64;
        let cycle = self.detector.inner.graph.lock().wait(edge.clone(), now);
        if cycle.is_none() {
            self.edges.push(edge);
        }
        cycle
    }

    /// Removes an edge that this session added.
    pub(crate) fn remove_edge(&mut self, edge: &WaitFor) {
        let is_same = |other: &mut WaitFor| {
            (other.start_ts, other.wait_for_ts, &other.key)
                == (edge.start_ts, edge.wait_for_ts, &edge.key)
        };
        let mut graph = self.detector.inner.graph.lock();
        for added in self.edges.extract_if(.., is_same) {
            graph.remove_edge(&added);
        }
    }

    /// Removes all outgoing edges of the transaction `start_ts`.
    pub(crate) fn remove_txn(&mut self, start_ts: TimeStamp) {
        self.detector.inner.graph.lock().remove_txn(start_ts);
        self.edges.retain(|other| other.start_ts != start_ts);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut graph = self.detector.inner.graph.lock();
        for edge in &self.edges {
            graph.remove_edge(edge);
        }
    }
}

impl fmt::Debug for DeadlockDetector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DeadlockDetector").field(&self.inner.storage.ident().store_id).finish()
    }
}
