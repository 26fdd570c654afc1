//! Automatic MVCC garbage collection (GC). Unless `gc.life-time` is zero, the scheduler leader runs
//! a round periodically, as an ordinary client with the node's certificate.
//!
//! The round itself is in `client/shell/gc.rs`. It keeps no state between steps, so a deposed
//! leader simply drops its round and the next leader starts a new one.

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use client::{Client, GcRound, shell::gc::LIFE_TIME_MIN};
use config::Config;
use rpc::{net::listen, process::Process};
use scheduler::{Response, Scheduler};
use scheduler_group::SchedulerHandle;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use types::Code;

use crate::{members::LocalMember, settings::Settings};

/// The longest interval between rounds, as in TiDB. Each round makes the stores scan all versions.
const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The longest delay before the first round of a leader, and before the retry of a failed round.
const DELAY_MAX: Duration = Duration::from_secs(30);

/// A timer that fires later than this indicates that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(3);

/// The settings and the state of automatic GC. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Collector {
    settings: Settings,
    last_round: Arc<watch::Sender<Option<LastRound>>>,
}

/// The most recent round of this member's current term as the leader.
#[derive(Clone, Debug)]
pub(crate) struct LastRound {
    pub(crate) finished_at: Instant,
    pub(crate) duration: Duration,
    pub(crate) outcome: Outcome,
}

/// How a round ended.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Finished(GcRound),
    /// The round was unnecessary, for the given reason.
    Skipped(&'static str),
    Failed(Code, String),
}

/// What a round needs to reach the cluster.
struct Connector {
    member: LocalMember,
    listen_addr: SocketAddr,
    process: Process,
}

impl Collector {
    /// Creates a collector for the setting `gc.life-time`. A life time of zero disables it.
    pub(crate) fn new(settings: Settings) -> Collector {
        let config = settings.config().base();
        let life_time = config.gc.life_time;
        if let Some(used) = life_time_of(config).filter(|used| *used != life_time) {
            tracing::warn!(?life_time, ?used, "gc.life-time is below the minimum");
        }
        Collector { settings, last_round: Arc::default() }
    }

    /// Returns the life time, or `None` if automatic GC is disabled.
    pub(crate) fn life_time(&self, scheduler: &Scheduler) -> Option<Duration> {
        life_time_of(&self.settings.in_state(scheduler))
    }

    pub(crate) fn last_round(&self) -> Option<LastRound> {
        self.last_round.borrow().clone()
    }

    /// Runs rounds whenever `scheduler` is the leader, until the process starts shutting down.
    pub(crate) async fn run(
        self,
        scheduler: SchedulerHandle,
        member: LocalMember,
        listen_addr: SocketAddr,
        process: Process,
    ) {
        let draining = listen::until_draining(process.phase());
        let connector = Connector { member, listen_addr, process };

        let terms = async {
            let mut leadership = scheduler.leadership();
            while leadership.wait_for(|leadership| leadership.is_serving).await.is_ok() {
                // A new life time cancels the round, which may be about to delete too much.
                let life_time = life_time_of(&self.settings.config().current());
                let has_changed = |config: &Config| life_time_of(config) != life_time;
                tokio::select! {
                    never = self.run_rounds(&scheduler, &connector, life_time) => match never {},
                    () = self.settings.config().wait_for(has_changed) => {}
                    _ = scheduler.deposed() => {}
                }
                self.last_round.send_replace(None);
            }
        };
        tokio::select! {
            () = terms => {}
            () = draining => {}
        }
    }

    async fn run_rounds(
        &self,
        scheduler: &SchedulerHandle,
        connector: &Connector,
        life_time: Option<Duration>,
    ) -> Infallible {
        if let Err(error) = self.settings.store_upgraded_life_time().await {
            // The life time applies even so, and the next leader stores it.
            tracing::debug!(%error, "cannot store gc.life-time");
        }
        let Some(life_time) = life_time else { std::future::pending().await };

        // The barriers of open transactions expire while the scheduler is unavailable. Give the
        // clients time to set them again after an election or a pause.
        let grace_period = life_time.min(DELAY_MAX);
        let mut delay = grace_period;

        loop {
            let due_at = Instant::now() + delay;
            sleep(delay).await;
            if due_at.elapsed() > PAUSE_MIN {
                delay = grace_period;
                continue;
            }

            let started_at = Instant::now();
            let outcome = match self.settings.committed().await.map(|config| life_time_of(&config))
            {
                // GC cannot be undone, so it must not use a stale or uncommitted life time.
                Ok(committed) if committed != Some(life_time) => continue,
                Ok(_) => run_round(scheduler, connector, life_time).await,
                Err(error) => Outcome::Failed(error.code(), error.to_string()),
            };
            delay = match outcome {
                Outcome::Failed(..) => interval(life_time).min(DELAY_MAX),
                Outcome::Finished(_) | Outcome::Skipped(_) => interval(life_time),
            };

            self.log(&outcome);
            let finished_at = Instant::now();
            let duration = started_at.elapsed();
            self.last_round.send_replace(Some(LastRound { finished_at, duration, outcome }));
        }
    }

    /// Logs an outcome. A failure is a warning only if the previous round did not fail in the same
    /// way, because a short life time retries several times per second.
    fn log(&self, outcome: &Outcome) {
        let previous_code = match self.last_round().map(|round| round.outcome) {
            Some(Outcome::Failed(code, _)) => Some(code),
            _ => None,
        };
        match outcome {
            Outcome::Failed(code, error) if previous_code != Some(*code) => {
                tracing::warn!(%error, %code, "GC round failed; retrying");
            }
            Outcome::Finished(GcRound { safe_point, locks_resolved, .. })
                if previous_code.is_some() || *locks_resolved > 0 =>
            {
                tracing::info!(%safe_point, locks_resolved, "GC round finished");
            }
            outcome => tracing::debug!(?outcome, "GC round ended"),
        }
    }
}

fn life_time_of(config: &Config) -> Option<Duration> {
    let life_time = config.gc.life_time;
    (!life_time.is_zero()).then_some(life_time.max(LIFE_TIME_MIN))
}

/// Returns the time between rounds. Versions outlive their life time by at most a quarter.
pub(crate) fn interval(life_time: Duration) -> Duration {
    (life_time / 4).min(INTERVAL_MAX)
}

async fn run_round(
    scheduler: &SchedulerHandle,
    connector: &Connector,
    life_time: Duration,
) -> Outcome {
    let other_collector = scheduler.run(|scheduler, now| {
        let Response { value: state, after } = scheduler.gc_state(now)?;
        scheduler.observe_tidb(now);
        let tidb = scheduler.is_used_by_tidb();
        let value = (tidb.value, state);
        Ok(Response { value, after: after.max(tidb.after) })
    });
    let limit = match other_collector.await {
        // TiDB's life time and its switch for GC are stored in its tables, where the scheduler
        // cannot read them. They apply before TiDB's first round, and while TiDB is stopped.
        Ok((true, _)) => return Outcome::Skipped("TiDB uses this cluster and runs its own GC"),
        Ok((_, state)) if state.since_other_collector().is_none() => types::TimeStamp::MAX,
        // The other collector has its own life time, which may be longer. This round only completes
        // what that collector has announced, because Titan never does.
        Ok((_, state)) if state.gc_safe_point < state.txn_safe_point => state.txn_safe_point,
        Ok(_) => {
            return Outcome::Skipped("another collector, such as TiDB, advances the safe points");
        }
        Err(scheduler::Error::NotBootstrapped) => return Outcome::Skipped("no store has joined"),
        Err(error) => return Outcome::Failed(error.code(), error.to_string()),
    };

    let round =
        async { connector.connect(scheduler).await?.collect_garbage_up_to(life_time, limit).await };
    match round.await {
        Ok(Some(round)) => Outcome::Finished(round),
        Ok(None) => Outcome::Skipped("the cluster has no transactional data"),
        Err(error) => Outcome::Failed(error.code(), error.to_string()),
    }
}

impl Connector {
    /// Connects a client for one round, so that no connection or stale route outlives the round.
    async fn connect(&self, scheduler: &SchedulerHandle) -> client::Result<Client> {
        // The advertised address may be unreachable from this host, and the certificate may not
        // cover the listen address. The client uses the first address that works.
        let mut local = self.listen_addr;
        if local.ip().is_unspecified() {
            local.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let endpoints = self.member.addresses().into_iter().chain([local.to_string()]);

        let options = client::Options { connections_per_store: 1, ..client::Options::default() };
        let security = self.process.access.security.clone();
        let client = Client::with_security(endpoints, options, security).await?;
        if client.cluster_id() != scheduler.cluster_id() {
            let message = format!("a member's address belongs to cluster {}", client.cluster_id());
            return Err(client::Error::refused(Code::ClusterMismatch, message));
        }
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_follows_the_life_time() {
        let seconds = Duration::from_secs;
        assert_eq!(interval(seconds(5)), Duration::from_millis(1250));
        assert_eq!(interval(seconds(24 * 3600)), seconds(600));
        let mut config = Config::default();
        assert_eq!(life_time_of(&config), Some(seconds(24 * 3600)));
        config.gc.life_time = Duration::ZERO;
        assert_eq!(life_time_of(&config), None);
        config.gc.life_time = Duration::from_nanos(1);
        assert_eq!(life_time_of(&config), Some(LIFE_TIME_MIN));
    }
}
