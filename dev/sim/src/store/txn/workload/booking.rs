//! The booking workload. A client takes a free seat in a room if a scan finds fewer than three
//! bookings.
//!
//! Under snapshot isolation, two clients can both take the last place, because they insert different
//! keys. Each insert is a *phantom* in the other client's scan. Locks cannot prevent this anomaly.

use std::{cell::RefCell, rc::Rc};

use client::{Direction, Result, txn::Locking};
use types::{Bytes, KeyRange, key};

use super::{Keys, begin_serializable, begin_with, commit_both, commit_or_rollback, value};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::pick,
    store::txn::{
        client::Client,
        history::History,
        session::{Recorder, Session},
    },
};

const BOOKINGS_MAX: usize = 3;

/// A room. Each booking is a key with the room's prefix.
#[derive(Debug)]
pub(in crate::store::txn) struct Room {
    pub(super) prefix: Bytes,
    /// Whether the room's clients use serializable transactions.
    pub(super) is_serializable: bool,
}

impl Room {
    /// Returns the keys that a booking can have.
    pub(super) fn seats(&self) -> Vec<Bytes> {
        (b'1'..=b'6').map(|seat| [&self.prefix[..], &[seat]].concat().into()).collect()
    }
}

/// Books a seat in a random room, or cancels a booking if the room is full. The client often plays
/// two guests at once.
pub(super) async fn book_or_cancel(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let room = pick(&mut client.rng(), &keys.rooms);
    let visit = async || {
        let mut txn = if room.is_serializable {
            begin_serializable(client, recorder).await
        } else {
            begin_with(client, recorder, Locking::Optimistic).await
        };
        let changed = change_bookings(client, &mut txn, room).await;
        (txn, changed)
    };

    let (txn, changed) = visit().await;
    if client.chance(0.5) {
        return commit_both(client, (txn, changed), visit().await).await;
    }
    commit_or_rollback(txn, changed).await
}

async fn change_bookings(client: &Client, txn: &mut Session, room: &Room) -> Result<()> {
    let range = KeyRange::new(room.prefix.clone(), key::prefix_end(&room.prefix));
    let direction = *pick(&mut client.rng(), &[Direction::Forward, Direction::Reverse]);
    let bookings = txn.scan(&range, BOOKINGS_MAX, direction, client.chance(0.5)).await?;

    if bookings.len() >= BOOKINGS_MAX {
        let cancelled = pick(&mut client.rng(), &bookings);
        return txn.write(&cancelled.key, None).await;
    }

    let mut seats = room.seats();
    seats.retain(|seat| bookings.iter().all(|booking| booking.key != seat));
    let seat = pick(&mut client.rng(), &seats);
    txn.put(seat, value(0, txn.start_ts())).await
}

/// Checks that no serializable room was ever overbooked. For other rooms, that is only counted.
pub(in crate::store::txn) fn check(history: &History, keys: &Keys) -> Verdict {
    for room in &keys.rooms {
        let seats = room.seats();
        let bookings_at =
            |ts| seats.iter().filter(|seat| history.value_at(seat, ts).is_some()).count();
        let versions = seats.iter().filter_map(|seat| history.versions.get(seat));
        let mut commit_times = versions.flat_map(|versions| versions.keys().copied());

        let Some(ts) = commit_times.find(|ts| bookings_at(*ts) > BOOKINGS_MAX) else { continue };
        if room.is_serializable {
            let details = format!("{room:?} has {} bookings at {ts}", bookings_at(ts));
            return Err(Violation::new("validation prevents phantoms", details));
        }
        count("txn_overbookings");
    }
    Ok(())
}
