//! A one-line progress bar on stderr, shown only if stderr is a terminal.

use std::{io::IsTerminal, time::Duration};

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar, which may be hidden.
#[derive(Debug)]
pub struct Progress {
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Creates a progress bar with the given label. The bar is hidden if stderr is not a terminal.
    pub fn new(label: &str) -> Progress {
        if !std::io::stderr().is_terminal() {
            return Progress { bar: None };
        }
        let bar = ProgressBar::new(0);
        let template = "{prefix} [{bar:30}] {percent:>3} % {msg}";
        // The template is a valid constant. If parsing did fail, indicatif's default style would be
        // used.
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(label.to_owned());
        Progress { bar: Some(bar) }
    }

    /// Shows that `done` of `total` items are complete.
    pub fn count(&self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
        }
    }

    /// Shows the elapsed time, throughput and error count of a measurement window.
    pub(crate) fn window(&self, elapsed: Duration, length: Duration, ops: u64, errors: u64) {
        let Some(bar) = &self.bar else { return };
        let rate = ops as f64 / elapsed.as_secs_f64().max(0.001);
        bar.set_length(length.as_millis() as u64);
        bar.set_position(elapsed.min(length).as_millis() as u64);
        bar.set_message(match errors {
            0 => format!("{rate:.0} ops/s"),
            errors => format!("{rate:.0} ops/s, {errors} errors"),
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
