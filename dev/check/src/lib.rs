//! Jepsen-style consistency checkers for client histories.
//!
//! A checker takes a history of operations, each with its invocation time, its completion time and
//! its result. Checkers do not depend on a network or a clock, so the simulator and the chaos tests
//! use the same checkers. Each checker is tested on histories that contain the anomalies it must
//! detect.
#![forbid(unsafe_code)]

pub mod append;
pub mod feed;
pub mod health;
pub mod history;
pub mod transactions;

use std::fmt;

/// A violation of a consistency property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the violated property.
    pub property: &'static str,
    /// A description of the violation, including the values involved.
    pub details: String,
}

impl Violation {
    /// Creates a violation of `property`.
    pub fn new(property: &'static str, details: impl Into<String>) -> Violation {
        Violation { property, details: details.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.details)
    }
}

impl std::error::Error for Violation {}

/// The result of a checker.
pub type Verdict = Result<(), Violation>;
