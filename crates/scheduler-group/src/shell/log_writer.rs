//! The `scheduler-log` thread, which performs the member's disk writes with group commit.
//!
//! While one fsync is in flight, the next batch accumulates. When the log grows too large, the
//! thread replaces it with a snapshot. Writing the snapshot delays only the requests that are
//! waiting for the log.
//!
//! This thread also reloads the state from disk after the member loses leadership.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use scheduler::{Error, Result};

use super::{Directory, LockedState, Shared, rebuild_state};
use crate::{Task, TaskResult, storage::Storage};

/// How often a write is repeated while it fits neither on the disk nor in the reserve.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the scheduler has shut down and all pending records are written, or until an error
/// occurs.
pub(super) fn run(shared: &Shared, storage: Storage, dir: &mut Directory) {
    let cause = match serve(shared, storage, dir) {
        Ok(()) => Error::ShutDown,
        Err(error) => error,
    };
    shared.progress.stop(&cause);
}

/// The log writer's next action.
enum Next {
    Write(Task),
    Reload,
    Stop,
}

fn serve(shared: &Shared, mut storage: Storage, dir: &mut Directory) -> Result<()> {
    loop {
        match next(shared)? {
            Next::Write(task) => {
                let api_mode = task.api_mode();
                shared.disk_timer.lock().start(shared.clock.monotonic());
                let result = perform(shared, &task, &mut storage)?;
                drop(task);
                shared.disk_timer.lock().finish(shared.clock.monotonic());
                if let Some(api_mode) = api_mode {
                    dir.update_api_mode(api_mode).map_err(poisoned)?;
                }

                let mut locked_state = shared.lock()?;
                if storage.needs_snapshot() {
                    locked_state.member.request_compaction();
                }
                shared.timed(&mut locked_state, |member, now| member.task_done(result, now))?;
                shared.flush_and_unlock(locked_state);
            }
            Next::Reload => {
                let dir = storage.dir().to_owned();
                let (persisted, reopened) =
                    rebuild_state(&dir, storage.reopen().map_err(poisoned)?)?;
                storage = reopened;

                let mut locked_state = shared.lock()?;
                shared.timed(&mut locked_state, |member, now| member.reload(persisted, now))?;
                shared.flush_and_unlock(locked_state);
            }
            Next::Stop => return Ok(()),
        }
    }
}

/// Performs `task`, and waits for disk space if necessary. To the member, such a disk is hung.
fn perform(shared: &Shared, task: &Task, storage: &mut Storage) -> Result<TaskResult> {
    let mut result = task.perform(storage);
    if let Err(error @ disk::Error::DiskFull { .. }) = &result {
        tracing::warn!(%error, "scheduler reserve exhausted, waiting for free disk space");
        shared.is_disk_full.store(true, Ordering::Relaxed);
    }
    while let Err(disk::Error::DiskFull { .. }) = result {
        let is_running = |state: &mut LockedState| !state.closing;
        let waited =
            shared.work.wait_timeout_while(shared.lock()?, SPACE_RETRY_INTERVAL, is_running);
        if waited.map_err(|_| Error::Panicked)?.0.closing {
            return Err(Error::ShutDown);
        }
        result = task.perform(storage);
    }

    let result = result.map_err(poisoned)?;
    if storage.can_fill_up() {
        storage.maintain_reserve().map_err(poisoned)?;
    }
    shared.is_disk_full.store(storage.is_in_reserve(), Ordering::Relaxed);
    Ok(result)
}

/// Blocks until the log writer has something to do.
fn next(shared: &Shared) -> Result<Next> {
    let mut locked_state = shared.lock()?;
    loop {
        let closing = locked_state.closing;
        if locked_state.member.needs_reload() {
            return Ok(if closing { Next::Stop } else { Next::Reload });
        }

        let task = shared.timed(&mut locked_state, |member, now| member.next_task(now))?;
        if let Some(task) = task {
            // Send the Raft messages first, so that the followers write to disk in parallel with
            // this member.
            shared.flush_and_unlock(locked_state);
            return Ok(Next::Write(task));
        }

        if closing {
            return Ok(Next::Stop);
        }
        // After a panic the state may be inconsistent, so it must not be written.
        locked_state = shared.work.wait(locked_state).map_err(|_| Error::Panicked)?;
    }
}

fn poisoned(cause: disk::Error) -> Error {
    Error::Poisoned { cause: Arc::new(cause) }
}
