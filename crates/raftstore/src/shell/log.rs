//! The thread that fsyncs the Raft log, and runs log maintenance when no fsync is pending.
//! Under sustained load an fsync is always pending, so the thread also recycles segments between
//! fsyncs.
//!
//! An idle poll thread fsyncs the log inline. It does so only while the log writer is free, so the
//! two threads never block each other. After a slow fsync, it leaves the next ones to this thread.

use std::{sync::Arc, time::Duration};

use raft_log::{RaftLog, RaftLogWriter, Ticket};
use runtime::Clock;
use types::{
    Histogram,
    sync::{Condvar, Mutex},
};

use super::inbox::{Inbox, InboxItem};
use crate::store::Input;

/// The I/O budget of one maintenance step in bytes. The thread checks for fsync requests between
/// steps.
const MAINTENANCE_BYTES: u64 = 512 << 10;

/// An fsync that takes this long is slow. A handoff to the log thread adds less than 1% to it.
const SLOW_SYNC: Duration = Duration::from_millis(10);

/// The number of consecutive fast fsyncs after which a slow disk counts as fast again.
const RECOVERY_SYNCS: u32 = 100;

/// The pending requests for the log thread.
#[derive(Debug, Default)]
struct Requests {
    sync: bool,
    maintain: bool,
    stop: bool,
}

/// Statistics on Raft log fsyncs since the store was opened.
#[derive(Clone, Debug, Default)]
pub struct LogSyncs {
    /// The number of entries made durable by each fsync.
    pub entries: Histogram<16>,
    /// The duration of each fsync, in microseconds.
    pub micros: Histogram<24>,
    /// The total number of entries that had been appended when the last fsync started.
    appended: u64,
    /// The start time of the running fsync or maintenance step.
    pub(super) started_at: Option<Duration>,
    /// The number of fast fsyncs that must still complete before the disk counts as fast.
    recovery_syncs: u32,
}

/// The Raft log writer, and the pending fsync and maintenance requests.
pub(super) struct LogWriter {
    log: RaftLog,
    writer: Mutex<RaftLogWriter>,
    clock: Arc<dyn Clock>,
    stats: Arc<Mutex<LogSyncs>>,
    requests: Mutex<Requests>,
    condvar: Condvar,
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("requests", &self.requests).finish_non_exhaustive()
    }
}

impl LogWriter {
    pub(super) fn new(log: RaftLog, writer: RaftLogWriter, clock: Arc<dyn Clock>) -> LogWriter {
        let requests = Mutex::default();
        let condvar = Condvar::new();
        let stats = Arc::default();
        LogWriter { log, writer: Mutex::new(writer), clock, stats, requests, condvar }
    }

    /// Returns the shared fsync statistics.
    pub(super) fn syncs(&self) -> Arc<Mutex<LogSyncs>> {
        Arc::clone(&self.stats)
    }

    /// Returns whether a recent fsync was slow.
    pub(super) fn is_slow(&self) -> bool {
        self.stats.lock().recovery_syncs > 0
    }

    /// Fsyncs the log on the calling thread. The caller must ensure that the writer is free.
    pub(super) fn sync(&self) -> raft_log::Result<Ticket> {
        let appended = self.log.statistics().entries;
        let start = self.clock.monotonic();
        let ticket = self.with_writer(RaftLogWriter::sync)?;
        let elapsed = self.clock.monotonic().saturating_sub(start);

        let mut stats = self.stats.lock();
        stats.recovery_syncs = stats.recovery_syncs.saturating_sub(1);
        let previously_appended = std::mem::replace(&mut stats.appended, appended);
        stats.entries.add(appended.saturating_sub(previously_appended));
        stats.micros.add(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
        Ok(ticket)
    }

    /// Requests an fsync from the log thread, which delivers [`Input::LogSynced`] and then
    /// [`InboxItem::LogIdle`].
    pub(super) fn request_sync(&self) {
        self.request(|requests| requests.sync = true);
    }

    /// Requests log maintenance. Maintenance runs until no work is left or an fsync is requested.
    /// The log thread then delivers [`InboxItem::LogIdle`].
    pub(super) fn request_maintenance(&self) {
        self.request(|requests| requests.maintain = true);
    }

    pub(super) fn stop(&self) {
        self.request(|requests| requests.stop = true);
    }

    /// Runs I/O on the writer. Publishes its start time, and records whether it was slow.
    fn with_writer<T>(&self, io: impl FnOnce(&mut RaftLogWriter) -> T) -> T {
        let mut writer = self.writer.lock();
        let start = self.clock.monotonic();
        self.stats.lock().started_at = Some(start);
        let result = io(&mut writer);

        let mut stats = self.stats.lock();
        stats.started_at = None;
        if self.clock.monotonic() >= start + SLOW_SYNC {
            stats.recovery_syncs = RECOVERY_SYNCS;
        }
        result
    }

    fn request(&self, change: impl FnOnce(&mut Requests)) {
        change(&mut self.requests.lock());
        self.condvar.notify_one();
    }

    /// Fsyncs the log and reports the durable ticket. Then runs one recycling step, if one is due.
    fn sync_and_recycle(&self, report: impl Fn(Ticket)) -> raft_log::Result<()> {
        let ticket = self.sync()?;
        report(ticket);
        let durable = self.with_writer(|writer| writer.recycle(MAINTENANCE_BYTES))?.durable;
        if ticket < durable {
            report(durable);
        }
        Ok(())
    }

    /// Runs one maintenance step and reports the durable ticket. Returns whether more work is left.
    fn maintain(&self, report: impl Fn(Ticket)) -> raft_log::Result<bool> {
        let maintenance = self.with_writer(|writer| writer.maintain(MAINTENANCE_BYTES))?;
        report(maintenance.durable);
        Ok(maintenance.more)
    }

    /// Runs the log thread until it is stopped or fails.
    pub(super) fn run<A, W>(&self, inbox: &Arc<Inbox<A, W>>) {
        while self.wait_for_requests() {
            if let Err(error) = self.step(inbox) {
                return inbox.fail(error.into());
            }
        }
    }

    /// Serves the pending requests, if there are any.
    pub(super) fn step<A, W>(&self, inbox: &Inbox<A, W>) -> raft_log::Result<()> {
        let mut requests = self.requests.lock();
        let must_sync = std::mem::take(&mut requests.sync);
        let must_maintain = std::mem::take(&mut requests.maintain);
        drop(requests);

        let report = |ticket| inbox.push_unbounded(InboxItem::Input(Input::LogSynced(ticket)));
        let has_more_maintenance = if must_sync {
            self.sync_and_recycle(report)?;
            false
        } else if must_maintain {
            self.maintain(report)?
        } else {
            return Ok(());
        };

        // A new fsync request ends the maintenance, and keeps the writer busy.
        let mut pending = self.requests.lock();
        if has_more_maintenance && !pending.sync && !pending.stop {
            pending.maintain = true;
        } else if !pending.sync {
            inbox.push_quietly(InboxItem::LogIdle);
        }
        Ok(())
    }

    /// Blocks until a request is pending. Returns false if the thread must stop.
    fn wait_for_requests(&self) -> bool {
        let mut requests = self.requests.lock();
        while !requests.sync && !requests.maintain && !requests.stop {
            requests = self.condvar.wait(requests);
        }
        !requests.stop
    }
}
