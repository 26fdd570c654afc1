//! Takes an etcd call to the leader, across leader changes.
//!
//! etcd's client retries reads and streams after UNAVAILABLE, but never a write. A member therefore
//! waits for a leader, and repeats a write itself if the write certainly had no effect. If the
//! outcome is unknown, the client gets etcd's error for that case.

use std::{error::Error as _, iter, time::Duration};

use futures_util::{Stream, StreamExt, stream};
use rpc::net::listen::until_draining;
use scheduler::{
    Error, Now, Scheduler,
    etcd::{Reply, limits::RESPONSE_BYTES_MAX},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, codegen::BoxStream, transport::Channel};

use super::{EtcdService, RpcResult, access::Sender};
use crate::service::pd::status;

/// The size limit for a response from the leader. The margin is for protobuf's framing.
pub(super) const FORWARDED_BYTES_MAX: usize = 2 * RESPONSE_BYTES_MAX;

/// How long a call waits for a leader. This is etcd's default request timeout.
const LEADER_WAIT: Duration = Duration::from_secs(7);

/// How long a new stream waits for a leader. An election takes up to two seconds.
pub(super) const ELECTION_WAIT: Duration = Duration::from_secs(3);

/// The pause between attempts. It ends early if the leader changes.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a replaced leader may take to respond to the calls that it has already received.
const HANDOVER_GRACE: Duration = Duration::from_millis(500);

// The following error texts are etcd's.

/// The call had no effect. For a stream, the client reconnects.
const LEADER_CHANGED: &str = "etcdserver: leader changed";
const OUTCOME_UNKNOWN: &str =
    "etcdserver: request timed out, possibly due to previous leader failure";
const TIMED_OUT: &str = "etcdserver: request timed out";
/// The client gives up its watchers after this error, so only clients that ask for it get it.
pub(super) const NO_LEADER: &str = "etcdserver: no leader";
const STOPPED: &str = "etcdserver: server stopped";

/// How a call may be retried.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retry {
    is_idempotent: bool,
    leader_wait: Duration,
}

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The attempt had no effect, and another one may succeed.
    NotApplied,
    /// The attempt may or may not have taken effect.
    Unknown,
    /// The call has failed for good.
    Final(Status),
}

impl Retry {
    pub(super) const READ: Retry = Retry { is_idempotent: true, leader_wait: LEADER_WAIT };
    pub(super) const WRITE: Retry = Retry { is_idempotent: false, leader_wait: LEADER_WAIT };

    /// For an idempotent call that waits at most `leader_wait` for a leader.
    pub(super) const fn within(leader_wait: Duration) -> Retry {
        Retry { is_idempotent: true, leader_wait }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::Final(status)
    }
}

impl Failure {
    /// Classifies the error of a forwarded call. Only a transport error has a source.
    pub(super) fn of_forwarded(status: Status) -> Failure {
        let mut sources = iter::successors(status.source(), |&error| error.source());
        if sources.any(|error| error.is::<tonic::ConnectError>()) {
            return Failure::NotApplied;
        }
        match (status.code(), status.message()) {
            _ if status.source().is_some() => Failure::Unknown,
            (Code::Unavailable, LEADER_CHANGED | STOPPED | TIMED_OUT) => Failure::NotApplied,
            (Code::Unavailable, OUTCOME_UNKNOWN) => Failure::Unknown,
            _ => Failure::Final(status),
        }
    }
}

/// Returns the error that makes a client reopen its stream.
pub(super) fn reconnect() -> Status {
    Status::unavailable(LEADER_CHANGED)
}

impl EtcdService {
    /// Serves a unary call with `local` if this member is the leader. Otherwise `remote` forwards
    /// the call over the given channel.
    pub(super) async fn unary<R, L, F>(
        &self,
        sender: &Sender,
        retry: Retry,
        local: impl Fn() -> L,
        remote: impl Fn(Channel) -> F,
    ) -> RpcResult<R>
    where
        L: Future<Output = Result<R, Failure>>,
        F: Future<Output = RpcResult<R>>,
    {
        let remote = |address: String| {
            let call = self.pd.channel(&address).map(&remote);
            async move {
                let response = call.map_err(Status::unavailable)?.await;
                response.map(tonic::Response::into_inner).map_err(Failure::of_forwarded)
            }
        };
        self.at_leader(sender, retry, local, remote).await.map(tonic::Response::new)
    }

    /// Runs `local` if this member is the leader, and otherwise `remote` with the leader's address.
    pub(super) async fn at_leader<R, L, F>(
        &self,
        sender: &Sender,
        retry: Retry,
        local: impl Fn() -> L,
        remote: impl Fn(String) -> F,
    ) -> Result<R, Status>
    where
        L: Future<Output = Result<R, Failure>>,
        F: Future<Output = Result<R, Failure>>,
    {
        let deadline = Instant::now() + retry.leader_wait;
        let mut leadership = self.pd.scheduler().leadership();

        loop {
            let leader = leadership.borrow_and_update().leader;
            let attempt = if leader == Some(self.pd.member().id) {
                local().await
            } else if sender.is_forwarded {
                return Err(Status::unavailable(LEADER_CHANGED));
            } else if let Some(member) = self.pd.members()?.1.filter(|m| Some(m.id) == leader) {
                // Stop waiting for the response soon after the leader changes.
                let replaced = async {
                    let _ = leadership.wait_for(|now| now.leader != leader).await;
                    sleep(HANDOVER_GRACE).await;
                };
                tokio::select! {
                    attempt = remote(member.client_address) => attempt,
                    () = replaced => Err(Failure::Unknown),
                }
            } else {
                Err(Failure::NotApplied)
            };

            match attempt {
                Ok(response) => return Ok(response),
                Err(Failure::Final(status)) => return Err(status),
                Err(Failure::Unknown) if !retry.is_idempotent => {
                    return Err(Status::unavailable(OUTCOME_UNKNOWN));
                }
                Err(Failure::Unknown | Failure::NotApplied) => {}
            }

            if Instant::now() >= deadline {
                let is_leaderless = sender.requires_leader && leader.is_none();
                return Err(Status::unavailable(if is_leaderless { NO_LEADER } else { TIMED_OUT }));
            }
            tokio::select! {
                _ = timeout(RETRY_INTERVAL, leadership.changed()) => {}
                () = until_draining(self.phase.clone()) => return Err(Status::unavailable(STOPPED)),
            }
        }
    }

    /// Runs a request on this member's core, and waits until its reply may be sent.
    pub(super) async fn run<T>(
        &self,
        mut call: impl FnMut(&mut Scheduler, Now) -> Result<scheduler::Response<Reply<T>>, Error>,
    ) -> Result<Reply<T>, Failure> {
        let mut has_written = false;
        let reply = self.pd.scheduler().run_after_recovery(|scheduler, now| {
            let before = scheduler.position();
            let reply = call(scheduler, now);
            has_written |= before < scheduler.position();
            reply
        });
        match reply.await {
            Ok(reply) => Ok(reply),
            Err(Error::NotLeader { .. } | Error::ShutDown) if has_written => Err(Failure::Unknown),
            Err(Error::NotLeader { .. } | Error::ShutDown | Error::Busy { .. }) => {
                Err(Failure::NotApplied)
            }
            Err(error) => Err(status(error).into()),
        }
    }

    /// Ends `responses` with an error that the client retries, when this member loses its leader or
    /// starts shutting down. The client then finds a member that can serve it.
    pub(super) fn until_interrupted<R: Send + 'static>(
        &self,
        responses: impl Stream<Item = Result<R, Status>> + Send + 'static,
    ) -> BoxStream<R> {
        let mut leadership = self.pd.scheduler().leadership();
        let phase = self.phase.clone();
        let leader = leadership.borrow().leader;
        let replaced = async move {
            let mut leader = leader;
            if leader.is_none() {
                let elected = leadership.wait_for(|now| now.leader.is_some());
                let Ok(Ok(now)) = timeout(ELECTION_WAIT, elected).await else { return };
                leader = now.leader;
            }
            // The wait fails if the scheduler has stopped, which also ends the stream.
            let _ = leadership.wait_for(|now| now.leader != leader).await;
        };

        let interrupted = async move {
            tokio::select! {
                () = replaced => reconnect(),
                () = until_draining(phase) => Status::unavailable(STOPPED),
            }
        };

        // Pass the responses on, and end the stream after the first error.
        let state = (responses.boxed(), Box::pin(interrupted));
        let ended = stream::unfold(Some(state), async |state| {
            let (mut responses, mut interrupted) = state?;
            let response = tokio::select! {
                biased;
                status = &mut interrupted => Err(status),
                response = responses.next() => response?,
            };
            let state = response.is_ok().then_some((responses, interrupted));
            Some((response, state))
        });
        ended.boxed()
    }
}
