//! The thread "scheduler-log": does to the disk what the member wants, with one sync for all who wait.
//!
//! While one sync is under way the next batch collects. When the log has grown too long a snapshot takes its place;
//! requests that must wait for the log wait that much longer, all others do not notice.
//!
//! A member that was deposed begins again from what its disk remembers: this thread reads that.

use std::sync::Arc;

use super::{Directory, Inside, Shared, past};
use crate::{Error, Result, group::Task, storage::Storage};

/// Runs until the scheduler is shut down and everything is written, or until something fails.
pub(super) fn run(shared: &Shared, storage: Storage, dir: &Directory) {
    let cause = match serve(shared, storage, dir) {
        Ok(()) => Error::ShutDown,
        Err(error) => error,
    };
    shared.progress.stop(&cause);
}

/// What comes next.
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

/// Waits for something to do.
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
            // The others may write while this disk does.
            shared.let_go(inside);
            return Ok(Next::Write(task));
        }
        if closing {
            return Ok(Next::Stop);
        }
        // What a panic has left is not written.
        inside = shared.work.wait(inside).map_err(|_| Error::Panicked)?;
    }
}

fn poisoned(cause: engine::Error) -> Error {
    Error::Poisoned { cause: Arc::new(cause) }
}
