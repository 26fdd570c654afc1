//! Carries the polls of a feed to a store, like the `Changes` RPC.

use std::time::Duration;

use client::request::{Failure, StoreError};
use storage::{ChangeBudget, Storage};
use types::{
    StoreId,
    changes::{Outcome, Request},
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
pub(in crate::store) struct FeedCall {
    pub(in crate::store) request: Request,
    /// The delay between each snapshot and its read, during which the log may change.
    stall: Option<Time>,
    reply: Sender<Vec<storage::Result<Outcome>>>,
}

/// Sends a request, and waits for the response. Some responses are lost.
pub(super) async fn send(
    client: &Client,
    store: StoreId,
    request: Request,
    timeout: Duration,
) -> Result<Vec<Result<Outcome, StoreError>>, Failure> {
    let stall = client.chance(0.1).then(|| log_uniform(&mut client.rng(), 1e3, 3e5) as Time);
    let (reply, response) = port::oneshot();
    client.network_delay().await;
    client.emit(Effect::PollFeed(store, Box::new(FeedCall { request, stall, reply })));

    let response = port::either(response, client.sleep(micros(timeout))).await;
    client.network_delay().await;
    let Some(outcomes) = response.ok().flatten().filter(|_| !client.chance(0.01)) else {
        return Err(Failure::NoAnswer("connection closed".to_owned()));
    };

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

/// Executes a request on a store, and sends the response.
pub(in crate::store) async fn serve_feed(storage: Storage, port: TxnPort, call: FeedCall) {
    let FeedCall { request, stall, reply } = call;
    let Some(stall) = stall else { return reply.send(storage.changes(&request).await) };

    let mut budget = ChangeBudget::new(&request);
    let mut outcomes = Vec::new();
    for poll in &request.polls {
        let view = storage.change_view(request.key_mode, poll).await;
        port.sleep(stall).await;
        outcomes.push(view.and_then(|view| view.read(poll, &mut budget)));
    }
    reply.send(outcomes);
}
