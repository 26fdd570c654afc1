//! Failover between scheduler members for one request.
//!
//! Followers forward requests to the leader. If the leader fails without closing its connections, a
//! request first waits for [`MEMBER_TIMEOUT`], and forwarding keeps failing until a new leader is
//! elected. After such a timeout, attempts therefore use a shorter timeout, and all members are
//! polled for the new leader between attempts.
//!
//! The members are retried until an election should have completed ([`LEADERLESS_MAX`]).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use types::Code;

use super::scheduler::Scheduler;
use crate::{Error, Result, error::EndpointFailure};

/// The timeout for one attempt when the scheduler has several members.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for one attempt during a leader election.
const ELECTION_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

/// How long `ELECTION_ATTEMPT_TIMEOUT` applies. If no member has responded by then, the network may
/// just be slow.
const ELECTION_MAX: Duration = Duration::from_secs(3);

/// How long to keep retrying while a multi-member scheduler has no leader. An election usually
/// takes two seconds.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// The delay between attempts while there may be no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The failover state of one request.
pub(super) struct Failover<'a> {
    scheduler: &'a Scheduler,
    started: Instant,
    /// The addresses left to try in this round, or `None` if the round has not started.
    remaining: Option<VecDeque<String>>,
    /// Whether an election may be in progress.
    is_leaderless: bool,
    /// The address that was tried in this round because other members reported it as the leader.
    leader: Option<String>,
    /// The failures in this round.
    failures: Vec<EndpointFailure>,
    /// Addresses at which a different cluster responded.
    foreign: Vec<String>,
}

impl<'a> Failover<'a> {
    pub(super) fn new(scheduler: &'a Scheduler) -> Failover<'a> {
        let (started, failures, foreign) = (Instant::now(), Vec::new(), Vec::new());
        Failover {
            scheduler,
            started,
            remaining: None,
            is_leaderless: false,
            leader: None,
            failures,
            foreign,
        }
    }

    /// Returns the next address to try and the timeout for that attempt.
    ///
    /// # Errors
    /// Returns `SchedulerUnreachable` if all members have failed and the retry period is over.
    pub(super) async fn next(&mut self) -> Result<(String, Duration)> {
        loop {
            if self.is_leaderless {
                tokio::time::sleep(RETRY_DELAY).await;
                let leader = self.scheduler.find_leader().await;
                if let Some(leader) = leader.filter(|leader| self.leader.as_ref() != Some(leader)) {
                    self.leader = Some(leader.clone());
                    return Ok((leader, self.scheduler.timeout().min(MEMBER_TIMEOUT)));
                }
            }
            match &mut self.remaining {
                Some(remaining) => {
                    if let Some(address) = remaining.pop_front() {
                        return Ok((address, self.attempt_timeout()));
                    }
                    if self.scheduler.is_single_member() || LEADERLESS_MAX <= self.started.elapsed()
                    {
                        let failures = std::mem::take(&mut self.failures);
                        return Err(Error::SchedulerUnreachable { failures });
                    }
                    self.is_leaderless = true;
                    self.failures.clear();
                    (self.remaining, self.leader) = (None, None);
                }
                remaining @ None => *remaining = Some(self.scheduler.in_order().into()),
            }
        }
    }

    /// Returns the timeout for one attempt.
    pub(super) fn attempt_timeout(&self) -> Duration {
        let timeout = self.scheduler.timeout();
        match self.scheduler.is_single_member() {
            true => timeout,
            false if self.is_leaderless && self.started.elapsed() < ELECTION_MAX => {
                timeout.min(ELECTION_ATTEMPT_TIMEOUT)
            }
            false => timeout.min(MEMBER_TIMEOUT),
        }
    }

    /// Records that a member could not serve the request.
    pub(super) fn on_unavailable(&mut self, endpoint: String, reason: String) {
        // The leader may be tried twice in one round, so keep only its latest failure.
        self.failures.retain(|failure| failure.endpoint != endpoint);
        self.failures.push(EndpointFailure { endpoint, reason });
    }

    /// Handles a rejection from the server at `endpoint`. Failover continues if the server belongs
    /// to another cluster, which may have taken over a member's old address.
    ///
    /// # Errors
    /// Returns `error` if no other member would respond differently, or if all configured endpoints
    /// belong to another cluster.
    pub(super) fn on_rejected(&mut self, endpoint: String, error: Error) -> Result<()> {
        if error.code() != Code::ClusterMismatch {
            return Err(error);
        }
        self.foreign.push(endpoint.clone());
        if self.scheduler.configured().iter().all(|address| self.foreign.contains(address)) {
            return Err(error);
        }
        self.on_unavailable(endpoint, error.to_string());
        Ok(())
    }

    /// Records that an attempt timed out.
    pub(super) fn on_timeout(&mut self, endpoint: String, attempt_timeout: Duration) {
        // A short timeout during an election does not mark the member unresponsive, because it may
        // be waiting for a leader too.
        if ELECTION_ATTEMPT_TIMEOUT < attempt_timeout {
            self.scheduler.record_timeout(&endpoint);
        }
        self.is_leaderless |= !self.scheduler.is_single_member();
        self.on_unavailable(endpoint, format!("timed out after {attempt_timeout:?}"));
    }
}
