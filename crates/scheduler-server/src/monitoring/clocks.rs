//! Reports wrong clocks, and timestamps that differ from the clocks.

use std::time::Duration;

use health::Clocks;
use rpc::{net::listen, process::Process};
use scheduler::{LogPosition, Now, Response, Scheduler};
use scheduler_group::SchedulerHandle;

const INTERVAL: Duration = Duration::from_secs(2);

/// Returns the leader's view of the clocks, or `None` if they agree with each other and the TSO.
pub(crate) fn report(scheduler: &Scheduler, now: Now) -> Option<Clocks> {
    Clocks::new(scheduler.timestamp_offset_ms(now), scheduler.clock_offsets_ms(now))
}

/// Logs new findings and steps of the TSO, until the process starts shutting down.
pub(crate) async fn run(scheduler: SchedulerHandle, process: Process) {
    let last_step = || scheduler.inspect(|member| member.state().time_steps().pop()).ok().flatten();
    let mut logged_step = last_step();
    let mut logged_findings = 0;

    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = listen::until_draining(process.phase()) => return,
        }

        if let Some(step) = last_step().filter(|step| logged_step != Some(*step)) {
            tracing::info!(
                skipped_ms = step.skipped_ms,
                "timestamps skipped an outage or a clock step; GC does not count the skipped time"
            );
            logged_step = Some(step);
        }

        let clocks = scheduler.run(|scheduler, now| {
            Ok(Response { value: report(scheduler, now), after: LogPosition::default() })
        });
        // Only the leader compares clocks.
        let Ok(clocks) = clocks.await else { continue };
        let findings = clocks.map(|clocks| clocks.findings()).unwrap_or_default();
        if findings.len() > logged_findings {
            for finding in &findings {
                tracing::warn!(remedy = finding.remedy.as_deref(), "{}", finding.message);
            }
        } else if findings.is_empty() && logged_findings > 0 {
            tracing::info!("clocks and timestamps agree again");
        }
        logged_findings = findings.len();
    }
}
