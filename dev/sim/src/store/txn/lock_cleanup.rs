//! Drives a store's lock cleanup, like the server's worker. It sends its requests as a client.

use std::rc::Rc;

use client::txn::{
    Command, ExpireLocks,
    command::{CheckStatus, KeyError, Reply},
    direct,
};
use runtime::Rng;
use storage::Storage;
use store_control::lock_cleanup::{Batch, KeyStatus, Round, Suspect, Suspects, next_page};
use types::{Bytes, TimeStamp};

use super::{Extension, TxnPort, client::Client};
use crate::{counts::count, store::options::Options, swarm::SECOND};

/// Cleans up locks until the store stops.
pub(in crate::store) async fn clean_up_locks(
    storage: Storage,
    port: TxnPort,
    rng: Rng,
    options: Options,
) {
    let Some(grace) = options.overload.map(|it| it.lock_grace_period) else { return };
    let client = Rc::new(Client::new(0, port, Rc::default(), rng, &options).without_crashes());
    let mut suspects = Suspects::default();
    loop {
        client.sleep(SECOND).await;

        // The other workloads' raw keys are not MVCC records. The driver reports a failed engine.
        let mut cursor = Some(Bytes::from_static(b"k"));
        let page = next_page(&storage, &mut cursor).unwrap_or_default();
        if !page.is_empty() {
            let round = Round { ts: client.timestamp_with_retry().await, now: client.now(), grace };
            for (batch, mut suspect) in suspects.due(page, round) {
                if resolve(&client, batch, &mut suspect, round).await.is_err() {
                    suspect.on_failure(client.now());
                }
                suspects.update(suspect);
            }
        }
        suspects.end_pass();
    }
}

async fn resolve(
    client: &Rc<Client>,
    batch: Batch,
    suspect: &mut Suspect,
    round: Round,
) -> client::Result<()> {
    if suspect.may_resolve(&batch, round, |key| peek(client, key, batch.lock.start_ts)).await? {
        let lock_of = |key| direct::found_lock(batch.lock.clone().into_info(key));
        let locks = batch.keys.into_iter().map(lock_of).collect();
        client.drive(ExpireLocks::new(locks, client.timeout())).await?;
        count("txn_lock_cleanups");
    }
    Ok(())
}

async fn peek(client: &Rc<Client>, key: Bytes, lock_ts: TimeStamp) -> client::Result<KeyStatus> {
    let check = Command::CheckStatus(CheckStatus {
        primary: key,
        lock_ts,
        caller_ts: TimeStamp::ZERO,
        current_ts: TimeStamp::ZERO,
        rollback_if_unknown: false,
        force_two_phases: false,
        met_pessimistic: true,
    });
    let response = client.run_once(check, Extension::None).await?;

    Ok(match (response.errors.first(), response.reply) {
        (None, Reply::Status { lock: Some(lock), .. }) => {
            KeyStatus::Locked { ttl: lock.ttl_ms, is_async: lock.is_async }
        }
        (None, _) => KeyStatus::Decided,
        // The client's error omits the lock. This value makes the cleanup act early, which is safe.
        (Some(KeyError::NotPrimary), _) => KeyStatus::Locked { ttl: 0, is_async: true },
        (Some(_), _) => KeyStatus::Missing,
    })
}
