//! A problem or a note, with its remedy.

use serde::{Deserialize, Serialize};

/// Something that an operator should know. Commands in the text are in backticks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What was found.
    pub message: String,
    /// What the operator can do. Every problem has a remedy, but a note may have none.
    pub remedy: Option<String>,
    /// The finding as `tinykv status` lists it. Scripts match on this text. It is either `message`,
    /// or `message` followed by the remedy.
    pub line: String,
}

impl Finding {
    /// Creates a finding whose line omits the remedy.
    pub fn new(message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { remedy: Some(remedy.into()), ..Finding::without_remedy(message) }
    }

    /// Creates a finding that needs no action.
    pub fn without_remedy(message: impl Into<String>) -> Finding {
        let message = message.into();
        Finding { line: message.clone(), message, remedy: None }
    }

    /// Creates a finding whose line includes the remedy, after `separator`.
    pub(crate) fn joined(message: &str, separator: &str, remedy: &str) -> Finding {
        Finding { line: format!("{message}{separator}{remedy}"), ..Finding::new(message, remedy) }
    }

    /// Returns the remedy, unless the line already includes it.
    pub fn separate_remedy(&self) -> Option<&str> {
        self.remedy.as_deref().filter(|_| self.line == self.message)
    }
}
