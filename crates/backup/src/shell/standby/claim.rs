//! The exclusive right to write to a standby and to change its state.
//!
//! A fencing token is a timestamp of the standby, so no two processes get the same one.

use std::time::Duration;

use client::Client;
use tokio::time::{Instant, sleep};
use types::{
    ClusterId, KeyRange, StoreId, TimeStamp,
    standby::{CLOSED_BIT, Phase, Standby},
};

use super::{Notice, RETRY_INTERVAL, Report, checks, rejected};
use crate::{
    Result,
    shell::{
        history::{self, History},
        retry::with_retries,
    },
};

/// How often to check whether the stores have confirmed a token.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// A standby's state, and a client with its token. The next claim invalidates this one.
pub(super) struct Claim {
    client: Client,
    state: Standby,
}

impl Claim {
    /// Claims the cluster for a follower of `source`.
    pub(super) async fn for_following(
        client: &Client,
        source: ClusterId,
        report: Report<'_>,
    ) -> Result<Claim> {
        let change = |state: &mut Standby, token| {
            checks::can_follow(state, source)?;
            if !state.is_fenced() {
                state.phase = Phase::Preparing;
                state.source = source;
                state.checkpoint_ts = TimeStamp::ZERO;
                state.target_ts = TimeStamp::ZERO;
                state.token = CLOSED_BIT;
            }
            state.token = token | (state.token & CLOSED_BIT);
            Ok(())
        };
        Claim::take(client, change, report).await
    }

    /// Claims the cluster for a promotion. A promoted cluster stays writable.
    pub(super) async fn for_promotion(client: &Client, report: Report<'_>) -> Result<Claim> {
        let change = |state: &mut Standby, token| {
            checks::is_standby(state)?;
            if state.is_fenced() {
                state.phase = Phase::Promoting;
                state.token = token | (state.token & CLOSED_BIT);
            }
            Ok(())
        };
        Claim::take(client, change, report).await
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn state(&self) -> Standby {
        self.state
    }

    /// Reloads the state, which a failed update may have changed. Fails if the claim is lost.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        self.adopt(read(&self.client).await?)
    }

    /// Changes the state durably. Fails if the claim is lost.
    pub(super) async fn update(&mut self, change: impl Fn(&mut Standby)) -> Result<()> {
        loop {
            let mut wanted = self.state;
            wanted.revision += 1;
            change(&mut wanted);

            let (stored, _) = exchange(&self.client, Some(wanted)).await?;
            if stored == wanted {
                self.set_state(stored);
                return Ok(());
            }
            self.adopt(stored)?;
        }
    }

    /// Records that a promotion must resume deadlines. The caller may then write suspended ones.
    pub(super) async fn allow_deadlines(&mut self) -> Result<()> {
        if self.state.has_deadlines {
            return Ok(());
        }
        with_retries(async || self.client.require_deadlines().await).await?;
        self.update(|state| state.has_deadlines = true).await
    }

    /// Waits until no store serves transactional reads. The caller may then write parts of
    /// transactions.
    pub(super) async fn close(&mut self, report: Report<'_>) -> Result<()> {
        if !self.state.is_closed() {
            self.update(|state| state.token |= CLOSED_BIT).await?;
        }
        self.wait_for_stores(report).await
    }

    /// Records that the replay has reached its target. A closed standby opens for the snapshots from
    /// now on.
    pub(super) async fn reach_target(&mut self, report: Report<'_>) -> Result<()> {
        let target_ts = self.state.target_ts;
        if !self.state.is_closed() {
            return self.update(|state| state.checkpoint_ts = target_ts).await;
        }

        let all = [KeyRange::all()];
        if let Some(warning) =
            history::record(&self.client, &all, target_ts, History::Begins).await?
        {
            report(Notice::HistoryNotRecorded(warning));
        }
        let open = |state: &mut Standby| {
            state.checkpoint_ts = target_ts;
            state.token &= !CLOSED_BIT;
        };
        self.update(open).await?;
        self.wait_for_stores(report).await
    }

    /// Enters `phase` without a fence, and waits until the stores accept ordinary writes.
    pub(super) async fn release(&mut self, phase: Phase, report: Report<'_>) -> Result<()> {
        let change = |state: &mut Standby| {
            state.phase = phase;
            state.token = 0;
            state.has_deadlines = false;
        };
        self.update(change).await?;
        self.wait_for_stores(report).await
    }

    /// Applies `change` with a new token, and waits until the previous owner cannot write.
    async fn take(
        client: &Client,
        change: impl Fn(&mut Standby, u64) -> Result<()>,
        report: Report<'_>,
    ) -> Result<Claim> {
        let token = with_retries(async || client.timestamp().await).await?.0;
        let state = loop {
            let mut wanted = read(client).await?;
            wanted.revision += 1;
            change(&mut wanted, token)?;
            if exchange(client, Some(wanted)).await?.0 == wanted {
                break wanted;
            }
        };

        let mut claim = Claim { client: client.with_standby_token(state.token), state };
        claim.wait_for_stores(report).await?;
        Ok(claim)
    }

    async fn wait_for_stores(&mut self, report: Report<'_>) -> Result<()> {
        let mut reported_at = Instant::now();
        loop {
            let (stored, pending) = exchange(&self.client, None).await?;
            self.adopt(stored)?;
            if pending.is_empty() {
                return Ok(());
            }

            if reported_at.elapsed() >= RETRY_INTERVAL {
                report(Notice::WaitingForStores(pending));
                reported_at = Instant::now();
            }
            sleep(CONFIRM_INTERVAL).await;
        }
    }

    fn adopt(&mut self, stored: Standby) -> Result<()> {
        if stored.owner() != self.state.owner() {
            return Err(rejected("another follower or a promotion has taken over the standby"));
        }
        self.set_state(stored);
        Ok(())
    }

    fn set_state(&mut self, state: Standby) {
        self.client = self.client.with_standby_token(state.token);
        self.state = state;
    }
}

/// Returns the cluster's standby state.
pub(super) async fn read(client: &Client) -> Result<Standby> {
    Ok(exchange(client, None).await?.0)
}

async fn exchange(client: &Client, update: Option<Standby>) -> Result<(Standby, Vec<StoreId>)> {
    with_retries(async || client.update_standby(update).await).await
}
