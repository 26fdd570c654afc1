//! Carries the polls and checks of a feed to a store, like the `Changes` RPC.

use std::time::Duration;

use client::request::{Failure, StoreError};
use futures_util::future::join_all;
use storage::{ChangeBudget, Storage};
use types::{
    StoreId,
    changes::{Check, CheckKind, Checked, Outcome, Request},
    marks::pause,
};

use crate::{
    rng::log_uniform,
    store::txn::{
        Effect, TxnPort,
        client::{Client, micros, store_error},
        port::{self, Sender},
    },
    world::Time,
};

/// An in-flight request of a feed.
#[derive(Debug)]
pub(in crate::store) enum FeedCall {
    Polls {
        request: Request,
        /// The delay between each snapshot and its read, during which the log may change.
        stall: Option<Time>,
        reply: Sender<Vec<storage::Result<Outcome>>>,
    },
    Check(Check, Sender<Option<Checked>>),
}

impl FeedCall {
    pub(in crate::store) fn regions(&self) -> usize {
        match self {
            FeedCall::Polls { request, .. } => request.polls.len(),
            FeedCall::Check(check, _) => check.regions.len(),
        }
    }
}

/// Sends polls, and waits for their outcomes.
pub(super) async fn send(
    client: &Client,
    store: StoreId,
    request: Request,
    timeout: Duration,
) -> Result<Vec<Result<Outcome, StoreError>>, Failure> {
    let stall = client.chance(0.1).then(|| log_uniform(&mut client.rng(), 1e3, 3e5) as Time);
    let polls = |reply| FeedCall::Polls { request, stall, reply };
    let outcomes = call(client, store, timeout, polls).await?;

    let convert = |error: storage::Error| {
        if error.class() == types::ErrorClass::BackOff
            && !matches!(error, storage::Error::Region(_))
        {
            return StoreError::NotNow(error.to_string());
        }
        store_error(error).unwrap_or_else(StoreError::NotNow)
    };
    Ok(outcomes.into_iter().map(|outcome| outcome.map_err(convert)).collect())
}

/// Sends a check. Some responses are those of a store that declines to wait.
pub(super) async fn check(
    client: &Client,
    store: StoreId,
    check: Check,
    timeout: Duration,
) -> Result<Option<Checked>, Failure> {
    let timeout = timeout + check.kind.delay_max();
    let checked = call(client, store, timeout, |reply| FeedCall::Check(check, reply)).await?;
    Ok(checked.filter(|_| !client.chance(0.03)))
}

/// Sends a request, and waits for the response. Some responses are lost.
async fn call<T>(
    client: &Client,
    store: StoreId,
    timeout: Duration,
    request: impl FnOnce(Sender<T>) -> FeedCall,
) -> Result<T, Failure> {
    let (reply, response) = port::oneshot();
    client.network_delay().await;
    client.emit(Effect::PollFeed(store, Box::new(request(reply))));

    let response = port::either(response, client.sleep(micros(timeout))).await;
    client.network_delay().await;
    let response = response.ok().flatten().filter(|_| !client.chance(0.01));
    response.ok_or_else(|| Failure::NoAnswer("connection closed".to_owned()))
}

async fn serve_check(storage: &Storage, port: &TxnPort, mut check: Check) -> Option<Checked> {
    let timer = port.sleep(micros(check.kind.delay_max()));
    match check.kind {
        CheckKind::Ordinary => {}
        CheckKind::Fresh => {
            port::either(storage.resolve_for(&mut check), timer).await.unwrap_or(())
        }
        CheckKind::Wait => {
            let mut wait = storage.change_wait(check)?;
            let changed = async {
                loop {
                    match wait.find_change().ok()? {
                        None => wait.wake(|pause| port.sleep(micros(pause))).await,
                        checked => return checked,
                    }
                }
            };
            return port::either(changed, timer).await.unwrap_or(Some(Checked::default()));
        }
    }
    Some(storage.check_regions(&check))
}

/// Executes a request on a store, and sends the response.
pub(in crate::store) async fn serve_feed(storage: Storage, port: TxnPort, call: FeedCall) {
    let (request, stall, reply) = match call {
        FeedCall::Polls { request, stall, reply } => (request, stall, reply),
        FeedCall::Check(check, reply) => {
            return reply.send(serve_check(&storage, &port, check).await);
        }
    };

    // Like the RPC, take all snapshots concurrently. Each one may need a round trip to a quorum.
    let views = request.polls.iter().map(|poll| storage.change_view(request.key_mode, poll));
    let views = join_all(views).await;
    if let Some(stall) = stall {
        port.sleep(stall).await;
    }

    let mut budget = ChangeBudget::new(&request);
    let mut outcomes = Vec::new();
    for (poll, view) in request.polls.iter().zip(views) {
        pause!("before a change feed reads its page");
        outcomes.push(view.and_then(|view| view.read(poll, &mut budget)));
    }
    reply.send(outcomes);
}
