//! The progress bar for backup, verify and restore.

use std::{
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use backup::Progress;
use indicatif::{ProgressBar, ProgressStyle};

use super::{Global, output};

/// The interval between progress bar updates.
const INTERVAL: Duration = Duration::from_millis(200);

/// Awaits `work` while showing a progress bar on stderr. The bar is hidden with `--quiet`, or if
/// stderr is not a terminal.
pub(super) async fn with_progress_bar<T>(
    global: &Global,
    label: &'static str,
    progress: &Progress,
    work: impl Future<Output = T>,
) -> T {
    if global.quiet || !io::stderr().is_terminal() {
        return work.await;
    }

    let bar = ProgressBar::new(0).with_prefix(label);
    // The template is a constant, so parsing should not fail. If it does, keep indicatif's default
    // style.
    if let Ok(style) = ProgressStyle::with_template("{prefix} [{bar:30}] {percent:>3} % {msg}") {
        bar.set_style(style.progress_chars("=> "));
    }

    let mut work = pin!(work);
    loop {
        tokio::select! {
            done = &mut work => {
                bar.finish_and_clear();
                return done;
            }
            () = tokio::time::sleep(INTERVAL) => {
                let (done, total, bytes) = progress.get();
                bar.set_length(total);
                bar.set_position(done);
                bar.set_message(output::bytes(bytes));
            }
        }
    }
}
