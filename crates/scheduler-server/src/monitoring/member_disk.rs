//! Reports when this scheduler member's own disk is slow or hung.

use std::time::Duration;

use rpc::{net::listen, process::Process};
use scheduler_group::SchedulerHandle;

const INTERVAL: Duration = Duration::from_secs(1);

/// Returns how long a disk write takes if the disk is slow or hung, and otherwise 0.
pub(crate) fn delay_ms(scheduler: &SchedulerHandle) -> u64 {
    u64::try_from(scheduler.disk_delay().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Logs each change of the disk's state until the process starts shutting down.
pub(crate) async fn run(scheduler: SchedulerHandle, process: Process) {
    let mut was_slow = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = listen::until_draining(process.phase()) => return,
        }

        let delay_ms = delay_ms(&scheduler);
        let is_slow = delay_ms > 0;
        if is_slow && !was_slow {
            tracing::warn!(delay_ms, "scheduler log fsync is slow or hung; check the disk");
        } else if was_slow && !is_slow {
            tracing::info!("scheduler log fsync is no longer slow");
        }
        was_slow = is_slow;
    }
}
