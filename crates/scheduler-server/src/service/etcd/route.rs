//! Takes an etcd call to the leader, across leader changes.
//!
//! etcd's client retries reads and streams after UNAVAILABLE, but never a write. A member therefore
//! waits for a leader, and repeats a write itself if the write certainly had no effect. If the
//! outcome is unknown, the client gets etcd's error for that case.

use std::{error::Error as _, iter, pin::pin, time::Duration};

use futures_util::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, Either, select},
    stream,
};
use rpc::net::listen::until_draining;
use scheduler::{
    Error, Now, Scheduler,
    etcd::{Reply, limits::RESPONSE_BYTES_MAX},
};
use scheduler_group::Leadership;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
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
    ///
    /// etcd's protocol distinguishes these outcomes only by their fixed texts, which its clients
    /// also compare.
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
    pub(super) async fn unary<R: proto::Message, L, F>(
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
        let call = || self.at_leader(sender, retry, &local, &remote);
        if retry.is_idempotent {
            return self.pd.within_quota(call).await;
        }

        // A write cannot be repeated, so its response waits. On the leader, the response shares its
        // values with the state machine until it is encoded.
        let response = call().await?;
        self.pd.memory.acquire(response.encoded_len()).await.hand_over();
        Ok(tonic::Response::new(response))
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
        let mut attempts = Attempts::new(self, sender, retry);
        loop {
            let attempt = match attempts.next_target()? {
                Target::Local => local().await,
                Target::Remote(address) => {
                    match select(pin!(remote(address)), attempts.leader_replaced()).await {
                        Either::Left((attempt, _)) => attempt,
                        Either::Right(_) => Err(Failure::Unknown),
                    }
                }
                Target::NoLeader => Err(Failure::NotApplied),
            };

            match attempt {
                Ok(response) => return Ok(response),
                Err(failure) => attempts.prepare_retry(failure).boxed().await?,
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

/// Where an attempt runs.
enum Target {
    Local,
    /// On the leader at this address.
    Remote(String),
    NoLeader,
}

/// The retry state of one call. It does not depend on the call's types, so it is compiled once.
struct Attempts<'a> {
    service: &'a EtcdService,
    sender: &'a Sender,
    retry: Retry,
    deadline: Instant,
    leadership: watch::Receiver<Leadership>,
    /// The leader at the start of the current attempt.
    leader: Option<u64>,
}

impl<'a> Attempts<'a> {
    fn new(service: &'a EtcdService, sender: &'a Sender, retry: Retry) -> Attempts<'a> {
        let deadline = Instant::now() + retry.leader_wait;
        let leadership = service.pd.scheduler().leadership();
        Attempts { service, sender, retry, deadline, leadership, leader: None }
    }

    /// Starts an attempt.
    fn next_target(&mut self) -> Result<Target, Status> {
        let pd = &self.service.pd;
        self.leader = self.leadership.borrow_and_update().leader;
        if self.leader == Some(pd.member().id) {
            return Ok(Target::Local);
        }
        // Two members that disagree about the leader must not pass a call back and forth.
        if self.sender.is_forwarded {
            return Err(Status::unavailable(LEADER_CHANGED));
        }

        let (_, leader) = pd.members()?;
        let leader = leader.filter(|member| Some(member.id) == self.leader);
        Ok(leader.map_or(Target::NoLeader, |member| Target::Remote(member.client_address)))
    }

    /// Resolves soon after the leader changes. A partitioned leader may never respond.
    fn leader_replaced(&mut self) -> BoxFuture<'_, ()> {
        let leader = self.leader;
        Box::pin(async move {
            // The wait fails if the scheduler has stopped, which also ends the attempt.
            let _ = self.leadership.wait_for(|now| now.leader != leader).await;
            sleep(HANDOVER_GRACE).await;
        })
    }

    /// Pauses before the next attempt, or returns the call's error if there must not be one.
    async fn prepare_retry(&mut self, failure: Failure) -> Result<(), Status> {
        match failure {
            Failure::Final(status) => return Err(status),
            Failure::Unknown if !self.retry.is_idempotent => {
                return Err(Status::unavailable(OUTCOME_UNKNOWN));
            }
            Failure::Unknown | Failure::NotApplied => {}
        }
        if Instant::now() >= self.deadline {
            let is_leaderless = self.sender.requires_leader && self.leader.is_none();
            return Err(Status::unavailable(if is_leaderless { NO_LEADER } else { TIMED_OUT }));
        }

        tracing::debug!(leader = self.leader, ?failure, "retrying an etcd call");
        tokio::select! {
            _ = timeout(RETRY_INTERVAL, self.leadership.changed()) => Ok(()),
            () = until_draining(self.service.phase.clone()) => Err(Status::unavailable(STOPPED)),
        }
    }
}
