//! The reports workload. A serializable transaction reads keys and ranges of the other workloads,
//! and writes a report. Its reads therefore race with every kind of writer, and span regions.

use std::{cell::RefCell, rc::Rc};

use client::{Direction, Result};
use types::KeyRange;

use super::{Keys, begin_serializable, commit_or_rollback, random_keys, value};
use crate::{
    rng::pick,
    store::txn::{
        client::Client,
        session::{Recorder, Session},
    },
};

/// Runs one report. `serializability.rs` checks it.
pub(super) async fn write_report(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let mut txn = begin_serializable(client, recorder).await;
    let changed = read_and_write(client, keys, &mut txn).await;
    commit_or_rollback(txn, changed).await
}

async fn read_and_write(client: &Client, keys: &Keys, txn: &mut Session) -> Result<()> {
    let all = keys.all();
    if client.chance(0.5) {
        txn.get_all(&random_keys(client, &all, 4)).await?;
    } else {
        let mut bounds = [(); 2].map(|()| pick(&mut client.rng(), &all).clone());
        bounds.sort_unstable();
        let [start, end] = bounds;
        let limit = *pick(&mut client.rng(), &[1, 3, 100]);
        let direction = *pick(&mut client.rng(), &[Direction::Forward, Direction::Reverse]);
        txn.scan(&KeyRange::new(start, end), limit, direction, client.chance(0.3)).await?;
    }

    // The pause lets other transactions change what was read.
    if client.chance(0.3) {
        client.think().await;
    }
    for key in random_keys(client, &keys.reports, 2) {
        txn.put(&key, value(0, txn.start_ts())).await?;
    }
    Ok(())
}
