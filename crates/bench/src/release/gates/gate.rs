//! A release gate: a measured value and the target that it must meet.

use std::fmt;

use serde::Serialize;

/// The target that a measured value must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Threshold {
    AtLeast(f64),
    AtMost(f64),
    /// The value has no target and is only reported.
    None,
}

impl Threshold {
    pub(super) fn is_met(self, measured: f64) -> Option<bool> {
        match self {
            Threshold::AtLeast(target) => Some(measured >= target),
            Threshold::AtMost(target) => Some(measured <= target),
            Threshold::None => None,
        }
    }
}

impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Threshold::AtLeast(target) => write!(f, ">= {target}"),
            Threshold::AtMost(target) => write!(f, "<= {target}"),
            Threshold::None => f.write_str("-"),
        }
    }
}

/// One measured value and its verdict.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gate {
    /// The gate ID, such as "G4", or empty if the measurement has none.
    pub(super) gate: &'static str,
    /// A description of the measurement, including its unit.
    pub(super) what: String,
    #[serde(rename = "bar")]
    pub(super) target: String,
    pub(super) measured: f64,
    /// Whether the target was met, or `None` if there is no target.
    #[serde(rename = "holds")]
    pub(super) is_met: Option<bool>,
    /// Additional details, such as the absolute values behind a ratio.
    pub(super) note: String,
    /// The values that scripts read, under names that are unique among all stages.
    #[serde(skip)]
    pub(super) figures: Vec<(String, f64)>,
    /// The number of failed requests and crashed stores during the measurement.
    #[serde(skip)]
    pub(super) failures: u64,
}

impl Gate {
    pub(super) fn new(
        gate: &'static str,
        what: impl Into<String>,
        target: Threshold,
        measured: f64,
    ) -> Gate {
        let is_met = target.is_met(measured);
        let what = what.into();
        let note = String::new();
        Gate {
            gate,
            what,
            target: target.to_string(),
            measured,
            is_met,
            note,
            figures: Vec::new(),
            failures: 0,
        }
    }

    /// Reports the measured value as the figure `name`.
    pub(super) fn named(self, name: &str) -> Gate {
        let measured = self.measured;
        self.with_figure(name, measured)
    }

    pub(super) fn with_figure(mut self, name: &str, value: f64) -> Gate {
        self.figures.push((name.to_owned(), value));
        self
    }

    pub(super) fn with_failures(self, failures: u64) -> Gate {
        Gate { failures, ..self }
    }

    pub(super) fn with_note(self, note: String) -> Gate {
        Gate { note, ..self }
    }
}
