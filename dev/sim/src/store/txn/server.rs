//! Translates client commands into [`Storage`] calls, like the server's gRPC services.

use std::time::Duration;

use client::txn::{
    Answered, Command,
    command::{ReadAt, Reply},
    direct,
};
use engine::Snapshot;
use storage::{
    Asking, KeyModeLatch, Latching, Pending, Storage, Timestamps, Waiting, Wanted, user_range,
};
use txn::{KeyError, LockInfo, Read, WaitFor, commands};
use types::{KeyMode, Region, RequestContext, TimeStamp};

use super::{Refusal, TxnCall, TxnPort, Wish, port};
use crate::world::Time;

/// Fetches timestamps for a store from the simulated scheduler.
#[derive(Debug)]
pub(in crate::store) struct StoreTimestamps(pub(in crate::store) TxnPort);

impl Timestamps for StoreTimestamps {
    fn timestamp(&self) -> Asking {
        let (reply, answer) = port::answer();
        self.0.wish(Wish::Timestamp(reply));
        Box::pin(async move { answer.await.ok_or_else(|| "scheduler is unavailable".to_owned()) })
    }
}

/// Always pins the key mode to transactional. The simulator's raw writes do not go through
/// `storage`.
#[derive(Debug)]
pub(in crate::store) struct LatchesTxn;

impl KeyModeLatch for LatchesTxn {
    fn latch(&self, _: KeyMode) -> Latching {
        Box::pin(std::future::ready(Ok(KeyMode::Txn)))
    }
}

/// Executes a request and sends the response. A cancellable request is dropped at its current await
/// point when the client abandons it, like a handler whose connection closes.
pub(in crate::store) async fn serve(storage: Storage, port: TxnPort, call: TxnCall) {
    let TxnCall { context, command, reply, is_cancelled } = call;
    let store = Store { storage: &storage, port: &port, context: &context };
    let answer = match is_cancelled {
        true => port::either(store.carry_out(command), reply.given_up()).await,
        false => Ok(store.carry_out(command).await),
    };
    if let Ok(answer) = answer {
        reply.send(answer.map_err(Refusal::Store));
    }
}

/// Supplies a store with a timestamp to advance its resolved timestamp, as requested at tick
/// `since`.
pub(in crate::store) async fn resolve(storage: Storage, since: u64) {
    if let Some(ts) = storage.ts_to_resolve().await {
        storage.resolve(since, ts).expect("memory engine read should succeed");
    }
}

/// A store's request path, along with the context of one request.
struct Store<'a> {
    storage: &'a Storage,
    port: &'a TxnPort,
    context: &'a RequestContext,
}

impl Store<'_> {
    async fn carry_out(&self, command: Command) -> storage::Result<Answered> {
        match command {
            Command::Get { key, at } => {
                let wanted = Wanted::Keys(std::slice::from_ref(&key));
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                    direct::read_key(read, snapshot, &key)
                };
                self.read(wanted, &at, read).await
            }
            Command::BatchGet { keys, at } => {
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                    direct::read_keys(read, snapshot, &keys)
                };
                self.read(Wanted::Keys(&keys), &at, read).await
            }
            Command::Scan { range, limit, keys_only, direction, at } => {
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                    let range = range.intersect(&user_range(region));
                    direct::scan(read, snapshot, &range, limit, keys_only, direction)
                };
                self.read(Wanted::Range(&range), &at, read).await
            }
            Command::Prewrite(prewrite) => {
                self.write(direct::prewrite(prewrite), direct::prewritten).await
            }
            Command::Commit { keys, start_ts, commit_ts, .. } => {
                let missing_is_success = false;
                let commit = commands::Commit { keys, start_ts, commit_ts, missing_is_success };
                self.write(commit, |commit_ts| Answered::ok(Reply::Committed(commit_ts))).await
            }
            Command::Rollback { keys, start_ts } => {
                self.write(commands::BatchRollback { keys, start_ts }, done).await
            }
            Command::Lock(lock) => {
                let keys = lock.keys.clone();
                let locked = self.storage.txn_lock(self.context, direct::lock(lock), self);
                Ok(answered(locked.await?, |answer| direct::locked(keys, answer)))
            }
            Command::Unlock { keys, start_ts, for_update_ts } => {
                let rollback = commands::PessimisticRollback { keys, start_ts, for_update_ts };
                self.write(rollback, done).await
            }
            Command::CheckStatus(check) => {
                self.write(direct::check_status(check), direct::status).await
            }
            Command::CheckSecondaries { keys, start_ts } => {
                let check = commands::CheckSecondaryLocks { keys, start_ts };
                self.write(check, direct::secondaries).await
            }
            Command::Resolve { keys, start_ts, commit_ts } => {
                let txns = [(start_ts, commit_ts)].into();
                self.write(commands::ResolveLocks { keys, txns }, done).await
            }
            Command::HeartBeat { primary, start_ts, ttl_ms } => {
                let beat = commands::TxnHeartBeat { primary, start_ts, advise_ttl: ttl_ms };
                self.write(beat, done).await
            }
        }
    }

    async fn read(
        &self,
        wanted: Wanted<'_>,
        at: &ReadAt,
        read: impl FnOnce(&Read<'_>, &dyn Snapshot, &Region) -> txn::Result<Answered>,
    ) -> storage::Result<Answered> {
        let resolved = direct::resolved(at);
        let by = Read { resolved: &resolved, ..Read::at(at.version) };
        let read = self.storage.txn_read(self.context, wanted, &by, read);
        Ok(answered(read.await?, |answered| answered))
    }

    async fn write<C: commands::Command>(
        &self,
        command: C,
        answer: impl FnOnce(C::Answer) -> Answered,
    ) -> storage::Result<Answered> {
        Ok(answered(self.storage.txn_write(self.context, command).await?, answer))
    }
}

impl Waiting for Store<'_> {
    fn sleep(&self, duration: Duration) -> Pending<'_, ()> {
        Box::pin(self.port.sleep(micros(duration)))
    }

    fn later(&self, after: Duration, then: Box<dyn FnOnce() + Send>) {
        self.port.later(micros(after), then);
    }

    fn deadlock<'a>(&'a self, start_ts: TimeStamp, locked: &'a LockInfo) -> Pending<'a, KeyError> {
        let (key, tag) = (locked.key.clone(), Default::default());
        let edge = WaitFor { start_ts, wait_for_ts: locked.start_ts, key, tag };
        Box::pin(deadlock(self.port, edge))
    }
}

/// Adds an edge to the wait-for graph, and completes only if the edge creates a cycle. The edge is
/// removed when the future is dropped.
async fn deadlock(port: &TxnPort, edge: WaitFor) -> KeyError {
    struct Waits<'a>(&'a TxnPort, WaitFor);
    impl Drop for Waits<'_> {
        fn drop(&mut self) {
            self.0.wish(Wish::Forget(self.1.clone()));
        }
    }
    let (reply, answer) = port::answer();
    port.wish(Wish::Detect(edge.clone(), reply));
    let _waits = Waits(port, edge);
    match answer.await {
        Some(error) => error,
        None => std::future::pending().await,
    }
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX / 4)
}

/// Converts the result of a command to the client's response type.
fn answered<T>(result: Result<T, KeyError>, answer: impl FnOnce(T) -> Answered) -> Answered {
    match result {
        Ok(found) => answer(found),
        Err(error) => Answered::refused(vec![direct::key_error(error)]),
    }
}

fn done<T>(_: T) -> Answered {
    Answered::ok(Reply::Done)
}
