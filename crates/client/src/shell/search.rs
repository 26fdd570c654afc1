//! Whom of the scheduler's members to ask next, for one answer.
//!
//! Of several members one leads, or will soon, and the others pass questions on to it. One that leads and is lost without a
//! word costs everybody [`SILENCE_MAX`], and the others pass questions on in vain until they have elected the next one. So
//! from then on nobody is waited for for long, and between two questions all are asked who leads now.
//!
//! All are asked again and again until the next leader must have been elected ([`LEADERLESS_MAX`]).

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use types::Code;

use super::scheduler::Scheduler;
use crate::{Error, Result, error::EndpointFailure};

/// How long a member may be silent that is not the only one.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The same while a leader is elected.
const ELECTION_SILENCE_MAX: Duration = Duration::from_millis(250);

/// How long that is so: if nobody has answered by then, answers may take longer here.
const ELECTION_MAX: Duration = Duration::from_secs(3);

/// How long a scheduler of several members may have no leader. Usually it is two seconds.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// The time between two questions while there may be no leader.
const PAUSE: Duration = Duration::from_millis(50);

/// The way to one answer.
pub(super) struct Search<'a> {
    scheduler: &'a Scheduler,
    began: Instant,
    /// Who is still to be asked in this round; `None`: nobody was asked yet.
    left: Option<VecDeque<String>>,
    /// Perhaps nobody leads.
    is_leaderless: bool,
    /// Who was asked in this round because others say that he leads.
    leader: Option<String>,
    /// Those of this round.
    failures: Vec<EndpointFailure>,
    /// Addresses at which another cluster has responded.
    foreign: Vec<String>,
}

impl<'a> Search<'a> {
    pub(super) fn new(scheduler: &'a Scheduler) -> Search<'a> {
        let (began, failures, foreign) = (Instant::now(), Vec::new(), Vec::new());
        Search {
            scheduler,
            began,
            left: None,
            is_leaderless: false,
            leader: None,
            failures,
            foreign,
        }
    }

    /// Whom to ask next, and how long to wait for him.
    ///
    /// # Errors
    /// All have been asked for long enough.
    pub(super) async fn next(&mut self) -> Result<(String, Duration)> {
        loop {
            if self.is_leaderless {
                tokio::time::sleep(PAUSE).await;
                let leader = self.scheduler.look_for_leader().await;
                if let Some(leader) = leader.filter(|leader| self.leader.as_ref() != Some(leader)) {
                    self.leader = Some(leader.clone());
                    return Ok((leader, self.scheduler.timeout().min(SILENCE_MAX)));
                }
            }
            match &mut self.left {
                Some(left) => {
                    if let Some(address) = left.pop_front() {
                        return Ok((address, self.patience()));
                    }
                    if self.scheduler.is_alone() || LEADERLESS_MAX <= self.began.elapsed() {
                        let failures = std::mem::take(&mut self.failures);
                        return Err(Error::SchedulerUnreachable { failures });
                    }
                    self.is_leaderless = true;
                    self.failures.clear();
                    (self.left, self.leader) = (None, None);
                }
                left @ None => *left = Some(self.scheduler.in_order().into()),
            }
        }
    }

    /// How long a member may take for an answer.
    pub(super) fn patience(&self) -> Duration {
        let timeout = self.scheduler.timeout();
        match self.scheduler.is_alone() {
            true => timeout,
            false if self.is_leaderless && self.began.elapsed() < ELECTION_MAX => {
                timeout.min(ELECTION_SILENCE_MAX)
            }
            false => timeout.min(SILENCE_MAX),
        }
    }

    /// A member can't answer.
    pub(super) fn refused(&mut self, endpoint: String, reason: String) {
        // Who leads may be asked twice.
        self.failures.retain(|failure| failure.endpoint != endpoint);
        self.failures.push(EndpointFailure { endpoint, reason });
    }

    /// The server at `endpoint` has rejected the request. If it belongs to another cluster, which may have taken over the old
    /// address of a member, the search goes on.
    ///
    /// # Errors
    /// `error`, if no other member would respond differently or if all given addresses belong to another cluster.
    pub(super) fn rejected(&mut self, endpoint: String, error: Error) -> Result<()> {
        if error.code() != Code::ClusterMismatch {
            return Err(error);
        }
        self.foreign.push(endpoint.clone());
        if self.scheduler.given().iter().all(|given| self.foreign.contains(given)) {
            return Err(error);
        }
        self.refused(endpoint, error.to_string());
        Ok(())
    }

    /// A member has not answered in time.
    pub(super) fn fell_silent(&mut self, endpoint: String, patience: Duration) {
        // While there is no leader others wait for one, too.
        if ELECTION_SILENCE_MAX < patience {
            self.scheduler.fell_silent(&endpoint);
        }
        self.is_leaderless |= !self.scheduler.is_alone();
        self.refused(endpoint, format!("timed out after {patience:?}"));
    }
}
