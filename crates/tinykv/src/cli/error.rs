//! Error reporting and exit codes for the command line.
//!
//! Every error prints as three lines: `error[CODE]: message`, the `cause`, and a remedy labelled
//! `try`. The first line is self-contained, so it can be found with grep. With `-o json`, the same
//! fields form a single object. Errors always go to stderr, because stdout is reserved for data.
//!
//! Invariant: each error code in the catalogue maps to exactly one exit code ([`Exit::of`]).
//! Scripts may rely on error codes and exit codes being stable.
//!
//! This module never retries. The client has exhausted its retries before it returns an error.

use std::{fmt, io, process::ExitCode};

use serde_json::json;
use types::Code;

use super::{
    Global,
    output::{Format, Style},
};

/// Process exit codes. Scripts rely on them, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded, or the reader of stdout closed the pipe early.
    Ok = 0,
    /// The command failed for a reason that has no more specific exit code.
    Failed = 1,
    /// The command line is invalid, or it produced an invalid request.
    Usage = 2,
    /// The configuration is invalid.
    Config = 3,
    /// The cluster did not respond in time. The same command may succeed later.
    Unreachable = 4,
    /// The key or backup does not exist.
    NotFound = 5,
    /// A compare-and-swap or transaction conflicted with another writer.
    Conflict = 6,
    /// The operation is not allowed in the cluster's current state, or this version does not
    /// support it.
    Refused = 7,
    /// `tinykv status`, `tinykv doctor` or `tinykv verify` found a problem.
    Unhealthy = 8,
    /// An internal error occurred, which indicates a bug in tinykv.
    Bug = 70,
    /// The user pressed Ctrl-C.
    Interrupted = 130,
}

impl Exit {
    /// Returns the exit code for an error code.
    pub fn of(code: Code) -> Exit {
        match code {
            Code::UnknownSetting
            | Code::InvalidSetting
            | Code::InvalidCertificate
            | Code::PlainText
            | Code::AdvertisedWildcard => Exit::Config,
            Code::KeyNotFound | Code::BackupNotFound => Exit::NotFound,
            Code::CasMismatch
            | Code::WriteConflict
            | Code::KeyExists
            | Code::Deadlock
            | Code::TxnAborted
            | Code::DeadlinePassed
            | Code::LockedByNewer
            | Code::KeyLocked => Exit::Conflict,
            Code::NotAvailableYet
            | Code::TlsMismatch
            | Code::CertificateRefused
            | Code::RoleMissing
            | Code::ClusterMismatch
            | Code::StoreAlive
            | Code::StoreNeeded
            | Code::MemberKnown
            | Code::KeyModeConflict
            | Code::ApiVersionMismatch
            | Code::KeyspacePrefix
            | Code::TtlNotEnabled
            | Code::LevelNotKnown
            | Code::UpgradeUnfinished
            | Code::RestoreOccupied
            | Code::Unsupported => Exit::Refused,
            Code::UnknownColumnFamily
            | Code::KeyTooLarge
            | Code::ValueTooLarge
            | Code::EntryTooLarge
            | Code::ReadTimeout
            | Code::ResponseTooLarge
            | Code::ReadOnlyStandby
            | Code::BelowSafePoint
            | Code::InvalidCounter
            | Code::InvalidRequest => Exit::Usage,
            // The catalogue marks `DiskFull` as retryable, but rerunning the command fails until an
            // operator frees disk space.
            Code::DiskFull => Exit::Failed,
            Code::Bug => Exit::Bug,
            other if other.entry().retryable => Exit::Unreachable,
            _ => Exit::Failed,
        }
    }
}

impl From<crate::Error> for CliError {
    fn from(error: crate::Error) -> CliError {
        CliError::new(error.code(), error.to_string())
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// The error of a subcommand. It usually holds a single report, but can hold several related
/// reports, such as all problems in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliError {
    reports: Vec<Report>,
    exit: Exit,
}

/// A single failure, with the fields that are shown to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Report {
    code: Code,
    message: String,
    cause: String,
    remedy: String,
    retryable: bool,
}

impl CliError {
    /// Creates an error with the cause, remedy and exit code that the catalogue defines for `code`.
    pub fn new(code: Code, message: impl Into<String>) -> CliError {
        let entry = code.entry();
        let report = Report {
            code,
            message: message.into(),
            cause: entry.cause.to_owned(),
            remedy: entry.remedy.to_owned(),
            retryable: entry.retryable,
        };
        CliError { reports: vec![report], exit: Exit::of(code) }
    }

    /// Creates a usage error, for invalid arguments that clap cannot detect.
    pub fn usage(message: impl Into<String>) -> CliError {
        CliError::new(Code::InvalidRequest, message)
    }

    /// Creates the error for Ctrl-C, which prints nothing.
    pub fn interrupted() -> CliError {
        CliError::silent(Exit::Interrupted)
    }

    /// Creates an error that only sets the exit code, for commands that have already printed their
    /// result.
    pub fn silent(exit: Exit) -> CliError {
        CliError { reports: Vec::new(), exit }
    }

    /// Replaces the cause of the last report, typically with a more specific explanation.
    pub fn with_cause(mut self, cause: impl Into<String>) -> CliError {
        if let Some(report) = self.reports.last_mut() {
            report.cause = cause.into();
        }
        self
    }

    /// Replaces the remedy of the last report, typically with more specific advice.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> CliError {
        if let Some(report) = self.reports.last_mut() {
            report.remedy = remedy.into();
        }
        self
    }

    /// Replaces the remedy only if the error code is `InvalidRequest`. After an unknown ID, callers
    /// use this to suggest the command that lists the valid IDs.
    pub(super) fn with_remedy_if_invalid(self, remedy: &str) -> CliError {
        if self.code() == Some(Code::InvalidRequest) { self.with_remedy(remedy) } else { self }
    }

    /// Overrides whether the last report is marked as retryable.
    pub fn with_retryable(mut self, retryable: bool) -> CliError {
        if let Some(report) = self.reports.last_mut() {
            report.retryable = retryable;
        }
        self
    }

    /// Prefixes the message of each report with where the error occurred, as `location: message`.
    pub fn at(mut self, location: &str) -> CliError {
        for report in &mut self.reports {
            report.message = format!("{location}: {}", report.message);
        }
        self
    }

    /// Overrides the exit code.
    pub fn with_exit(mut self, exit: Exit) -> CliError {
        self.exit = exit;
        self
    }

    /// Appends the reports of `other`, keeping the exit code of `self`.
    pub fn and(mut self, other: CliError) -> CliError {
        self.reports.extend(other.reports);
        self
    }

    /// Returns the process exit code.
    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// Returns the error code of the first report, or `None` if there are no reports.
    pub fn code(&self) -> Option<Code> {
        self.reports.first().map(|report| report.code)
    }

    /// Returns the remedy of the first report, or an empty string if there are no reports.
    pub(super) fn remedy(&self) -> &str {
        self.reports.first().map_or("", |report| &report.remedy)
    }

    /// Prints the error to stderr in the output format selected by `global`, and returns the exit
    /// code.
    pub fn report(&self, global: &Global) -> ExitCode {
        if !self.reports.is_empty() {
            let text = match global.output {
                Format::Json => self.to_json(),
                Format::Table | Format::Plain => self.to_text(global.color.stderr()),
            };
            // Ignore write errors, because they cannot be reported if stderr is closed.
            let _ = io::Write::write_all(&mut io::stderr().lock(), text.as_bytes());
        }
        self.exit.into()
    }

    /// Formats the error as human-readable text, with three lines per report.
    pub(super) fn to_text(&self, style: Style) -> String {
        let mut out = String::new();
        for report in &self.reports {
            out.push_str(&style.error(&format!("error[{}]", report.code)));
            out.push_str(&format!(": {}\n", report.message));
            out.push_str(&format!("  {}  {}\n", style.label("cause"), report.cause));
            out.push_str(&format!("  {}    {}\n", style.label("try"), report.remedy));
        }
        out
    }

    /// Formats the error as a single-line JSON object. Reports after the first go in the `more`
    /// array.
    pub(super) fn to_json(&self) -> String {
        let object = |report: &Report| {
            json!({
                "code": report.code.entry().code,
                "message": report.message,
                "cause": report.cause,
                "try": report.remedy,
                "retryable": report.retryable,
            })
        };

        let Some((first, more)) = self.reports.split_first() else { return String::new() };
        let mut error = json!({ "error": object(first) });
        if !more.is_empty() {
            error["more"] = more.iter().map(object).collect();
        }
        format!("{error}\n")
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reports.first() {
            Some(report) => write!(f, "{} [{}]", report.message, report.code),
            None => write!(f, "exit code {}", self.exit as u8),
        }
    }
}

impl std::error::Error for CliError {}

impl From<client::Error> for CliError {
    fn from(error: client::Error) -> CliError {
        let mut report =
            CliError::new(error.code(), error.to_string()).with_retryable(error.is_retryable());
        if let Some(cause) = error.cause() {
            report = report.with_cause(cause);
        }
        report.with_remedy(error.help())
    }
}

impl From<bench::Error> for CliError {
    fn from(error: bench::Error) -> CliError {
        if error.is_interrupted() {
            return CliError::interrupted();
        }
        CliError::new(error.code(), error.to_string())
    }
}

/// Converts a local I/O error on stdin, stdout or a file named on the command line.
impl From<io::Error> for CliError {
    fn from(error: io::Error) -> CliError {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader closed the pipe early, as in `tinykv scan | head`. Exit successfully.
            return CliError::silent(Exit::Ok);
        }
        CliError::new(Code::DiskIo, format!("I/O error: {error}"))
            .with_cause(
                "The command could not read standard input, write standard output, or access a \
                 file named on the command line.",
            )
            .with_remedy("check the command's file arguments, pipes and redirections")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_error_has_message_cause_and_remedy() {
        let error = CliError::new(
            Code::SchedulerUnreachable,
            "scheduler unavailable: 10.0.0.1:2379 refused, 10.0.0.2:2379 timed out after 3 s",
        );
        insta::assert_snapshot!(error.to_text(Style::Plain), @r"
        error[TK2001]: scheduler unavailable: 10.0.0.1:2379 refused, 10.0.0.2:2379 timed out after 3 s
          cause  No scheduler responded at any of the given addresses. Each connection was refused, timed out, or reached a server that is not a scheduler.
          try    check the address (-e HOST:PORT), and run `tinykv status` to see whether the cluster is up
        ");
    }

    #[test]
    fn json_error_is_a_single_object() {
        let error = CliError::new(Code::KeyNotFound, "key not found: hello");
        insta::assert_snapshot!(error.to_json(), @r#"{"error":{"cause":"The key was never written, was deleted, or has expired.","code":"TK4001","message":"key not found: hello","retryable":false,"try":"run `tinykv scan` to list keys"}}"#);
    }

    #[test]
    fn multiple_reports_are_printed_together() {
        let error =
            CliError::new(Code::UnknownSetting, "tinykv.toml:7:1 unknown setting server.adr")
                .with_cause("The setting is unknown.")
                .with_remedy("server.addr")
                .and(CliError::new(Code::InvalidSetting, "tinykv.toml:9:8 log.level is \"loud\""));
        assert_eq!(error.exit(), Exit::Config);
        insta::assert_snapshot!(error.to_text(Style::Plain), @r#"
        error[TK1021]: tinykv.toml:7:1 unknown setting server.adr
          cause  The setting is unknown.
          try    server.addr
        error[TK1022]: tinykv.toml:9:8 log.level is "loud"
          cause  The value of a setting cannot be parsed, is out of range, or conflicts with another setting.
          try    run `tinykv config sample` to see the description and default of each setting
        "#);
        let json: serde_json::Value = serde_json::from_str(&error.to_json()).unwrap();
        assert_eq!(json["error"]["code"], "TK1021");
        assert_eq!(json["more"][0]["code"], "TK1022");
    }

    #[test]
    fn colour_applies_only_to_labels() {
        let error = CliError::new(Code::CasMismatch, "x");
        let plain = error.to_text(Style::Plain);
        let coloured = error.to_text(Style::Coloured);
        assert!(coloured.starts_with("\u{1b}[1;31merror[TK4002]\u{1b}[0m: x\n"), "{coloured:?}");
        assert!(!plain.contains('\u{1b}'));
    }

    #[test]
    fn every_code_has_the_exit_code_that_scripts_expect() {
        let exits: Vec<String> =
            Code::ALL.iter().map(|code| format!("{code} {}", Exit::of(*code) as u8)).collect();
        insta::assert_snapshot!(exits.join("\n"));
    }

    #[test]
    fn broken_pipe_exits_successfully() {
        let error = CliError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((error.exit(), error.to_text(Style::Plain)), (Exit::Ok, String::new()));
    }
}
