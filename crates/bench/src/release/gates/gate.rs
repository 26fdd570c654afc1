//! A measured figure and the target that it must meet.

use std::fmt;

use serde::Serialize;

/// What a figure has to be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Bar {
    AtLeast(f64),
    AtMost(f64),
    /// It is reported.
    None,
}

impl Bar {
    pub(super) fn holds(self, measured: f64) -> Option<bool> {
        match self {
            Bar::AtLeast(bar) => Some(bar <= measured),
            Bar::AtMost(bar) => Some(measured <= bar),
            Bar::None => None,
        }
    }
}

impl fmt::Display for Bar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bar::AtLeast(bar) => write!(f, ">= {bar}"),
            Bar::AtMost(bar) => write!(f, "<= {bar}"),
            Bar::None => f.write_str("-"),
        }
    }
}

/// One figure.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gate {
    /// Its number; empty: none.
    pub(super) gate: &'static str,
    /// What is measured, with its unit.
    pub(super) what: String,
    pub(super) bar: String,
    pub(super) measured: f64,
    /// `None`: there is no bar.
    pub(super) holds: Option<bool>,
    /// What else there is to know.
    pub(super) note: String,
}

impl Gate {
    pub(super) fn new(
        gate: &'static str,
        what: impl Into<String>,
        bar: Bar,
        measured: f64,
    ) -> Gate {
        let (holds, what, note) = (bar.holds(measured), what.into(), String::new());
        Gate { gate, what, bar: bar.to_string(), measured, holds, note }
    }

    pub(super) fn with_note(self, note: String) -> Gate {
        Gate { note, ..self }
    }
}
