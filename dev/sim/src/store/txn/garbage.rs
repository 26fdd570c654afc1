//! Garbage collection, all the time: somebody moves the safe point, and every store removes what is old in its regions.

use std::rc::Rc;

use client::{Direction, txn::Command, txn::read};
use storage::{Storage, VersionCollection};
use types::{KeyRange, TimeStamp, timestamp::LOGICAL_BITS};

use super::{TxnPort, Wish, client::Client, port};
use crate::world::Time;

/// How eager it is.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct GcOptions {
    /// Microseconds between two safe points, and between two questions of a store for it.
    pub(in crate::store) every: Time,
    /// Milliseconds for which versions are kept, and transactions may take. Longer than a client asks what came of its
    /// commit: if the record of the commit went before, the client would be told that it was rolled back.
    pub(in crate::store) life: u64,
}

/// The life of who moves the safe point. Before it does, every lock of a transaction that may be committed below it is
/// ended: its primary's record may go afterwards, and with it what decides it. A read of everything as of the safe point
/// does that: it waits for who commits by himself, and whom it lets past commits later.
pub(super) async fn keep_moving(client: Rc<Client>, options: GcOptions) {
    loop {
        client.sleep(options.every).await;
        let now = client.some_timestamp().await;
        let safe_point = TimeStamp(now.0.saturating_sub(options.life << LOGICAL_BITS));
        let everything = Command::Scan {
            range: KeyRange::new("k", "l"),
            limit: usize::MAX,
            keys_only: true,
            direction: Direction::Forward,
            at: read::at(safe_point),
        };
        if client.read(everything).await.is_ok() {
            client.safe_point(safe_point).await;
        }
    }
}

/// Has a store write down every so often up to where timestamps were given out, as the server's timer does.
pub(in crate::store) async fn record_seen(storage: Storage, port: TxnPort, every: Time) {
    let store = storage.ident().store_id;
    loop {
        let asked = port.now();
        if storage.has_transactions()
            && let Some(ts) = storage.ts_to_resolve().await
        {
            storage.record_seen(ts).expect("the memory engine can be written");
            port.wish(Wish::Recorded(store, (asked, ts)));
        }
        port.sleep(every).await;
    }
}

/// A store's part, as the server's timer has it.
pub(in crate::store) async fn collect(storage: Storage, port: TxnPort, options: GcOptions) {
    let mut done = TimeStamp::ZERO;
    loop {
        port.sleep(options.every).await;
        let (reply, answer) = port::answer();
        port.wish(Wish::SafePoint(TimeStamp::ZERO, reply));
        let Some(safe_point) = answer.await else { continue };
        if safe_point <= done {
            continue;
        }
        let mut pass = VersionCollection::new(&storage, safe_point);
        while !pass.is_finished() {
            if pass.step(&storage).await.is_err() {
                break;
            }
        }
        if pass.is_finished() {
            done = safe_point;
        }
    }
}
