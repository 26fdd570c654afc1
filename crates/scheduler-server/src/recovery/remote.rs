//! The recovery of regions, asked of the scheduler from elsewhere.

use std::time::Duration;

use client::scheduler::Scheduler;
use proto::internal::{ShowRecovery, StoresLost};
use tls::Security;
use types::StoreId;

use super::{
    plan_wire,
    quorum_loss::{Outlook, Progress},
};

/// A plan waits for stores that may not be there any more.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The way to a scheduler that brings regions back.
#[derive(Debug)]
pub struct RegionsRecovery(Scheduler);

impl RegionsRecovery {
    /// The scheduler behind `endpoints`. Dials nobody yet.
    ///
    /// # Errors
    /// An address that is none.
    pub fn new(
        endpoints: &[String],
        timeout: Duration,
        security: Security,
    ) -> client::Result<RegionsRecovery> {
        let timeout = timeout.max(TIMEOUT_MIN);
        Ok(RegionsRecovery(Scheduler::with_security(endpoints, timeout, security)?))
    }

    /// What would be done if these stores were given up. Changes nothing.
    ///
    /// # Errors
    /// The scheduler does not answer, or refuses: a store is unknown, or alive.
    pub async fn plan(&self, without: &[StoreId]) -> client::Result<Outlook> {
        Ok(plan_wire::outlook(self.0.plan_recovery(lost(without)).await?))
    }

    /// Gives stores up for good, and has regions brought back.
    ///
    /// # Errors
    /// As [`plan`](RegionsRecovery::plan).
    pub async fn begin(&self, without: &[StoreId]) -> client::Result<()> {
        self.0.begin_recovery(lost(without)).await.map(drop)
    }

    /// How far that is.
    ///
    /// # Errors
    /// The scheduler does not answer.
    pub async fn progress(&self) -> client::Result<Progress> {
        Ok(plan_wire::progress(self.0.show_recovery(ShowRecovery {}).await?))
    }
}

fn lost(without: &[StoreId]) -> StoresLost {
    StoresLost { stores: without.iter().map(|id| id.0).collect() }
}
