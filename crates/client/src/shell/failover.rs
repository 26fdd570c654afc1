//! Failover between scheduler members for one request.
//!
//! Followers forward requests to the leader. If the leader fails without closing its connections,
//! the first attempt times out after [`MEMBER_TIMEOUT`]. Attempts on other members also fail until
//! a new leader is elected. After the first timeout, attempts therefore use a shorter timeout, and
//! the client polls all members for the new leader between attempts.
//!
//! The client keeps retrying for [`LEADERLESS_MAX`], which is long enough for an election to
//! complete. An application's own deadline replaces that limit (`scheduler/deadline.rs`).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use types::Code;

use super::scheduler::Scheduler;
use crate::{Error, Result, error::EndpointFailure};

/// The timeout for one attempt when the scheduler has several members.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for one attempt during a leader election.
const ELECTION_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

/// How long to use `ELECTION_ATTEMPT_TIMEOUT`. If no member has responded within this period, the
/// network may just be slow, so later attempts use the normal timeout again.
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
    /// The leader's address as reported by other members, if that address has been tried in this
    /// round.
    leader: Option<String>,
    /// The failures in this round.
    failures: Vec<EndpointFailure>,
    /// Addresses at which a different cluster responded.
    other_clusters: Vec<String>,
}

impl<'a> Failover<'a> {
    pub(super) fn new(scheduler: &'a Scheduler) -> Failover<'a> {
        let started = Instant::now();
        let failures = Vec::new();
        let other_clusters = Vec::new();
        Failover {
            scheduler,
            started,
            remaining: None,
            is_leaderless: false,
            leader: None,
            failures,
            other_clusters,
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

            let Some(remaining) = &mut self.remaining else {
                self.remaining = Some(self.scheduler.in_order().into());
                continue;
            };
            if let Some(address) = remaining.pop_front() {
                return Ok((address, self.attempt_timeout()));
            }

            // Every member has failed. Start another round only if an election may still help.
            if self.scheduler.is_single_member() || self.started.elapsed() >= LEADERLESS_MAX {
                let failures = std::mem::take(&mut self.failures);
                return Err(Error::SchedulerUnreachable { failures });
            }
            self.is_leaderless = true;
            self.failures.clear();
            self.remaining = None;
            self.leader = None;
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
        self.scheduler.record_unavailable(&endpoint);

        // The leader may be tried twice in one round, so keep only its latest failure.
        self.failures.retain(|failure| failure.endpoint != endpoint);
        let failure = EndpointFailure { endpoint, reason };
        self.scheduler.record_failure(failure.clone());
        self.failures.push(failure);
    }

    /// Handles a rejection from the server at `endpoint`. Failover continues if the server belongs
    /// to another cluster, because that cluster may have taken over a member's old address.
    ///
    /// # Errors
    /// Returns `error` if it is not a cluster ID mismatch, because every member would reject the
    /// request in the same way. Also returns `error` if all configured endpoints belong to another
    /// cluster.
    pub(super) fn on_rejected(&mut self, endpoint: String, error: Error) -> Result<()> {
        if error.code() != Code::ClusterMismatch {
            return Err(error);
        }
        self.other_clusters.push(endpoint.clone());
        if self.scheduler.configured().iter().all(|address| self.other_clusters.contains(address)) {
            return Err(error);
        }
        self.on_unavailable(endpoint, error.to_string());
        Ok(())
    }

    /// Records that an attempt timed out.
    pub(super) fn on_timeout(&mut self, endpoint: String, attempt_timeout: Duration) {
        // Do not mark a member unresponsive after one of the short timeouts used during an
        // election. The member may be healthy and waiting for a leader too.
        if attempt_timeout > ELECTION_ATTEMPT_TIMEOUT {
            self.scheduler.record_timeout(&endpoint);
        }
        self.is_leaderless |= !self.scheduler.is_single_member();
        self.on_unavailable(endpoint, format!("timed out after {attempt_timeout:?}"));
    }
}
