//! The `scheduler-log` thread, which performs the member's disk writes with group commit.
//!
//! While one fsync is in flight, the next batch accumulates. When the log grows too large, the
//! thread replaces it with a snapshot. That delays only the requests that are waiting for the log.
//!
//! This thread also reloads the state from disk after the member loses leadership.

use std::sync::Arc;

use super::{Directory, Inside, Shared, past};
use crate::{Error, Result, group::Task, storage::Storage};

/// Runs until the scheduler has shut down and all pending records are written, or until an error
/// occurs.
pub(super) fn run(shared: &Shared, storage: Storage, dir: &Directory) {
    let cause = match serve(shared, storage, dir) {
        Ok(()) => Error::ShutDown,
        Err(error) => error,
    };
    shared.progress.stop(&cause);
}

/// The log writer's next action.
enum Next {
    Write(Task),
    BeginAgain,
    Stop,
}

fn serve(shared: &Shared, mut storage: Storage, dir: &Directory) -> Result<()> {
    loop {
        match next(shared)? {
            Next::Write(task) => {
                let api_mode = task.api_mode();
                let done = task.perform(&mut storage).map_err(poisoned)?;
                if let Some(api_mode) = api_mode {
                    dir.follow(api_mode).map_err(poisoned)?;
                }
                let mut inside = shared.lock()?;
                if storage.needs_snapshot() {
                    inside.member.shorten_log();
                }
                inside.member.task_done(done, shared.now())?;
                shared.let_go(inside);
            }
            Next::BeginAgain => {
                let dir = storage.dir().to_owned();
                let (found, reopened) = past(&dir, storage.reopen().map_err(poisoned)?)?;
                storage = reopened;
                let mut inside = shared.lock()?;
                inside.member.begin_again(found, shared.now())?;
                shared.let_go(inside);
            }
            Next::Stop => return Ok(()),
        }
    }
}

/// Blocks until the log writer has something to do.
fn next(shared: &Shared) -> Result<Next> {
    let mut inside = shared.lock()?;
    loop {
        let Inside { member, closing } = &mut *inside;
        if member.is_over() {
            return Ok(if *closing { Next::Stop } else { Next::BeginAgain });
        }
        let task = member.next_task(shared.now())?;
        let closing = *closing;
        if let Some(task) = task {
            // Send the Raft messages first, so that the followers write in parallel with this
            // member.
            shared.let_go(inside);
            return Ok(Next::Write(task));
        }
        if closing {
            return Ok(Next::Stop);
        }
        // After a panic the state may be inconsistent, so it must not be written.
        inside = shared.work.wait(inside).map_err(|_| Error::Panicked)?;
    }
}

fn poisoned(cause: engine::Error) -> Error {
    Error::Poisoned { cause: Arc::new(cause) }
}
