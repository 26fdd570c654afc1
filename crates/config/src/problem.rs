//! Configuration errors and warnings, with their source locations.

use std::{fmt, path::PathBuf};

use types::Code;

use super::Origin;

/// A location in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The file path, as the user gave it.
    pub file: PathBuf,
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column, in characters.
    pub column: usize,
}

impl Location {
    /// Returns the location of byte `offset` in `text`.
    pub(crate) fn of(file: &std::path::Path, text: &str, offset: usize) -> Location {
        let before = text.get(..offset).unwrap_or(text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Location {
            file: file.to_owned(),
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file.display(), self.line, self.column)
    }
}

/// A configuration error or warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The error code.
    pub code: Code,
    /// The source of the offending value, or `None` if no single source is responsible.
    pub origin: Option<Origin>,
    /// A description of the problem, including the offending values.
    pub message: String,
    /// A specific remedy. If `None`, the catalogue's default applies.
    pub remedy: Option<String>,
}

impl Problem {
    /// Returns the suggested remedy.
    pub fn remedy(&self) -> &str {
        self.remedy.as_deref().unwrap_or(self.code.entry().remedy)
    }
}

/// Formats the origin and the message on one line, without the error code.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Some(Origin::File(location)) => write!(f, "{location} ")?,
            Some(Origin::Environment(name)) => write!(f, "{name}: ")?,
            Some(Origin::Flag(flag)) => write!(f, "{flag}: ")?,
            Some(Origin::Default | Origin::Detected(_) | Origin::Cluster) | None => {}
        }
        f.write_str(&self.message)
    }
}

/// The error returned for an invalid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadError {
    /// The problems found, ordered by source. The list is never empty.
    pub problems: Vec<Problem>,
}

impl LoadError {
    /// Returns the code of the first problem.
    pub fn code(&self) -> Code {
        self.problems.first().map_or(Code::InvalidSetting, |problem| problem.code)
    }
}

impl From<Problem> for LoadError {
    fn from(problem: Problem) -> LoadError {
        LoadError { problems: vec![problem] }
    }
}

/// Formats one problem per line.
impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            write!(f, "{}{problem}", if i == 0 { "" } else { "\n" })?;
        }
        Ok(())
    }
}

impl std::error::Error for LoadError {}
