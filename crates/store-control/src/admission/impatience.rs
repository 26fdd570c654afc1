//! Detects clients whose deadlines are shorter than their backoff.
//!
//! client-go does not send its deadline, so only its behaviour shows it. An *impatient* client does not
//! retry its rejected transactions, or has lost its routes because deadlines have expired.

use std::{collections::BTreeMap, net::SocketAddr, ops::Range, time::Duration};

use types::TimeStamp;

/// client-go's first backoff after `ServerIsBusy`.
pub(super) const BACKOFF: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(2);

/// How long an impatient client's prewrite may wait in a long queue. A late one does more harm than a
/// rejected one, because it leaves locks and costs the client its routes.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(100);

/// The number of rejected operations in a row that must end without a retry. Fewer may have failed
/// for other reasons, such as write conflicts.
const OPERATIONS_MIN: u64 = 6;

/// The number of connections that are tracked.
const CONNECTIONS_MAX: usize = 4096;

/// The number of aborted prewrites that are remembered. Their rollbacks arrive within a second.
const ABORTED_MAX: usize = 1 << 15;

#[derive(Debug, Default)]
pub(super) struct Impatience {
    /// Whether each aborted prewrite has been rolled back, by start timestamp and hash of its keys.
    aborted: BTreeMap<(TimeStamp, u64), bool>,
    connections: BTreeMap<SocketAddr, Connection>,
}

#[derive(Debug, Default)]
struct Connection {
    has_retried: bool,
    /// The number of rejected operations since the last retry.
    rejected: u64,
    impatient_from: Option<Duration>,
    /// The time of the last change.
    updated_at: Duration,
}

impl Impatience {
    /// Counts the first rejection of an operation.
    pub(super) fn on_rejected(&mut self, now: Duration, addr: SocketAddr) {
        let Some(connection) = self.update(now, addr) else { return };
        connection.rejected += 1;
        if connection.rejected >= OPERATIONS_MIN {
            connection.impatient_from.get_or_insert(now + BACKOFF.end);
        }
    }

    /// Records that an operation, which was rejected on this connection, is back after its backoff.
    pub(super) fn on_retry(&mut self, now: Duration, addr: SocketAddr) {
        let Some(connection) = self.update(now, addr) else { return };
        *connection = Connection { has_retried: true, updated_at: now, ..Connection::default() };
    }

    /// Records that the connection takes part in a storm. Retries outweigh that evidence.
    pub(super) fn on_routes_lost(&mut self, now: Duration, addr: SocketAddr) {
        if let Some(connection) = self.update(now, addr).filter(|it| !it.has_retried) {
            connection.impatient_from = Some(Duration::ZERO);
        }
    }

    pub(super) fn contains(&self, now: Duration, addr: SocketAddr) -> bool {
        let connection = self.connections.get(&addr);
        connection.and_then(|it| it.impatient_from).is_some_and(|from| now >= from)
    }

    pub(super) fn on_aborted(&mut self, start_ts: TimeStamp, keys_hash: u64) {
        self.aborted.entry((start_ts, keys_hash)).or_default();
        if self.aborted.len() > ABORTED_MAX {
            self.aborted.pop_first();
        }
    }

    /// Marks an aborted prewrite as rolled back. Returns false if it is unknown.
    pub(super) fn roll_back(&mut self, start_ts: TimeStamp, keys_hash: u64) -> bool {
        let Some(is_rolled_back) = self.aborted.get_mut(&(start_ts, keys_hash)) else {
            return false;
        };
        *is_rolled_back = true;
        true
    }

    /// Forgets an abort that has not reached its client. Returns false if it is too late for that.
    pub(super) fn revoke_abort(&mut self, start_ts: TimeStamp, keys_hash: u64) -> bool {
        let is_rolled_back = self.aborted.get(&(start_ts, keys_hash)) == Some(&true);
        if !is_rolled_back {
            self.aborted.remove(&(start_ts, keys_hash));
        }
        !is_rolled_back
    }

    /// Forgets the connections that have not changed since `time`.
    pub(super) fn forget_before(&mut self, time: Duration) {
        self.connections.retain(|_, connection| connection.updated_at >= time);
    }

    fn update(&mut self, now: Duration, addr: SocketAddr) -> Option<&mut Connection> {
        if self.connections.len() >= CONNECTIONS_MAX && !self.connections.contains_key(&addr) {
            return None;
        }

        let connection = self.connections.entry(addr).or_default();
        connection.updated_at = now;
        Some(connection)
    }
}
