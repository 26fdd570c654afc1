//! The `deadlock.Deadlock` service. Stores send their lock waits to the store that holds the
//! cluster's wait-for graph.

use futures_util::StreamExt;
use proto::deadlock::{
    DeadlockRequest, DeadlockRequestType, DeadlockResponse, WaitForEntriesRequest,
    WaitForEntriesResponse, WaitForEntry, deadlock_server::Deadlock,
};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use txn::deadlock::{Cycle, key_hash};
use types::TimeStamp;

use crate::{
    kv::txn::convert_txn::{wait_from_proto, wait_to_proto},
    workers::deadlock_detector::{DeadlockDetector, Session},
};

/// A store's deadlock detection service.
#[derive(Clone, Debug)]
pub(crate) struct DeadlockService {
    detector: DeadlockDetector,
}

impl DeadlockService {
    pub(crate) fn new(detector: DeadlockDetector) -> DeadlockService {
        DeadlockService { detector }
    }
}

impl Deadlock for DeadlockService {
    async fn get_wait_for_entries(
        &self,
        _: Request<WaitForEntriesRequest>,
    ) -> Result<Response<WaitForEntriesResponse>, Status> {
        let entries = self.detector.edges().iter().map(wait_to_proto).collect();
        Ok(Response::new(WaitForEntriesResponse { entries }))
    }

    /// Applies a stream of wait-for graph updates, and responds to each edge that would create a
    /// cycle. When the stream ends, all edges that it added are removed.
    async fn detect(
        &self,
        request: Request<Streaming<DeadlockRequest>>,
    ) -> Result<Response<BoxStream<DeadlockResponse>>, Status> {
        let detector = self.detector.clone();
        let mut session = self.detector.session();

        let responses = request.into_inner().filter_map(move |request| {
            let reply = match request {
                Err(status) => Some(Err(status)),
                Ok(_) if !detector.is_leader() => {
                    let message = "this store is not the deadlock detector: it does not lead the \
                                   first region";
                    Some(Err(Status::failed_precondition(message)))
                }
                Ok(request) => apply(&mut session, request).map(Ok),
            };
            std::future::ready(reply)
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// Applies an update to the wait-for graph. Returns a response only if it would create a cycle.
fn apply(session: &mut Session, request: DeadlockRequest) -> Option<DeadlockResponse> {
    let kind = request.tp();
    let edge = request.entry.unwrap_or_default();
    match kind {
        DeadlockRequestType::Detect => {
            let cycle = session.add_edge(wait_from_proto(edge.clone()))?;
            Some(response(edge, cycle))
        }
        DeadlockRequestType::CleanUpWaitFor => {
            session.remove_edge(&wait_from_proto(edge));
            None
        }
        DeadlockRequestType::CleanUp => {
            session.remove_txn(TimeStamp(edge.txn));
            None
        }
    }
}

fn response(edge: WaitForEntry, cycle: Cycle) -> DeadlockResponse {
    DeadlockResponse {
        entry: Some(edge),
        deadlock_key_hash: key_hash(&cycle.key),
        wait_chain: cycle.chain.iter().map(wait_to_proto).collect(),
        deadlock_key: cycle.key,
    }
}
