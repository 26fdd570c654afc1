//! The thread that fsyncs the Raft log, and runs log maintenance when no fsync is pending.
//!
//! An idle poll thread fsyncs the log inline. It does so only while the log writer is free, so the
//! two threads never block each other.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use raft_log::{RaftLog, RaftLogWriter, Ticket};
use runtime::Clock;
use types::Histogram;

use super::inbox::{Inbox, Mail};
use crate::store::Input;

/// The I/O budget of one maintenance step in bytes. The thread checks for fsync requests between
/// steps.
const HOUSEKEEPING_BYTES: u64 = 512 << 10;

/// The pending requests for the log thread.
#[derive(Debug, Default)]
struct Asked {
    sync: bool,
    keep_house: bool,
    end: bool,
}

/// Statistics on Raft log fsyncs since the store was opened.
#[derive(Clone, Debug, Default)]
pub struct LogSyncs {
    /// The number of entries made durable by each fsync.
    pub entries: Histogram<16>,
    /// The duration of each fsync, in microseconds.
    pub micros: Histogram<24>,
    /// The total number of entries appended as of the last fsync.
    appended: u64,
}

/// The Raft log writer and the requests pending for it.
pub(super) struct LogWriter {
    log: RaftLog,
    writer: Mutex<RaftLogWriter>,
    clock: Arc<dyn Clock>,
    done: Arc<Mutex<LogSyncs>>,
    asked: Mutex<Asked>,
    bell: Condvar,
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("asked", &self.asked).finish_non_exhaustive()
    }
}

impl LogWriter {
    pub(super) fn new(log: RaftLog, writer: RaftLogWriter, clock: Arc<dyn Clock>) -> LogWriter {
        let (asked, bell) = (Mutex::default(), Condvar::new());
        let done = Arc::default();
        LogWriter { log, writer: Mutex::new(writer), clock, done, asked, bell }
    }

    /// Returns the shared fsync statistics.
    pub(super) fn syncs(&self) -> Arc<Mutex<LogSyncs>> {
        Arc::clone(&self.done)
    }

    /// Fsyncs the log on the calling thread. The caller must ensure that the writer is free.
    pub(super) fn sync(&self) -> raft_log::Result<Ticket> {
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let (appended, begin) = (self.log.statistics().entries, self.clock.monotonic());
        let ticket = writer.sync()?;
        let took = self.clock.monotonic().saturating_sub(begin);
        let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut done.appended, appended);
        done.entries.add(appended.saturating_sub(before));
        done.micros.add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        Ok(ticket)
    }

    /// Requests an fsync from the log thread, which delivers [`Input::LogSynced`] and then
    /// [`InboxItem::LogIdle`].
    pub(super) fn ask_sync(&self) {
        self.ask(|asked| asked.sync = true);
    }

    /// Requests log maintenance, which runs until it is done or an fsync is requested. The log
    /// thread then delivers [`InboxItem::LogIdle`].
    pub(super) fn ask_housekeeping(&self) {
        self.ask(|asked| asked.keep_house = true);
    }

    pub(super) fn end(&self) {
        self.ask(|asked| asked.end = true);
    }

    fn ask(&self, change: impl FnOnce(&mut Asked)) {
        change(&mut self.asked.lock().unwrap_or_else(PoisonError::into_inner));
        self.bell.notify_one();
    }

    /// Runs the log thread until it is stopped or fails.
    pub(super) fn run<A, W>(&self, inbox: &Arc<Inbox<A, W>>) {
        loop {
            let asked = {
                let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
                while !asked.sync && !asked.keep_house && !asked.end {
                    asked = self.bell.wait(asked).unwrap_or_else(PoisonError::into_inner);
                }
                std::mem::take(&mut *asked)
            };
            if asked.end {
                return;
            }
            let done = if asked.sync {
                self.sync().map(|ticket| (ticket, false))
            } else {
                self.writer
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .maintain(HOUSEKEEPING_BYTES)
                    .map(|maintenance| (maintenance.durable, maintenance.more))
            };
            match done {
                Ok((ticket, more)) => {
                    inbox.done(Mail::Done(Input::LogSynced(ticket)));
                    let asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
                    if more && !asked.sync && !asked.end {
                        drop(asked);
                        self.ask(|asked| asked.keep_house = true);
                    } else if !asked.sync {
                        inbox.done(Mail::LogIdle);
                    }
                }
                Err(error) => {
                    inbox.fail(error.into());
                    return;
                }
            }
        }
    }
}
