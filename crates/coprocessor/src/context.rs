//! Per-request evaluation context: memory accounting, SQL mode handling and warnings.

use std::fmt::Display;
use std::mem;

use mysql_types::{Decimal, TimeZone};
use proto::tipb;

use crate::{Budget, Error, Result};

/// The request options that affect evaluation.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) dialect: Dialect,
    /// TiDB's statement flags: the statement type, and which errors to downgrade to warnings.
    pub(crate) flags: u64,
    /// MySQL's `sql_mode` bits, or 0 if the request has none. TiDB never sends them, so its plans
    /// run in the empty mode, as they do in TiKV.
    pub(crate) sql_mode: u64,
    /// The maximum number of warnings to include in the response.
    pub(crate) warnings: Option<u64>,
    /// The time zone of the SQL session.
    pub(crate) time_zone: TimeZone,
    /// The number of digits that a decimal division adds to the scale of the dividend.
    pub(crate) div_precision_increment: u8,
    /// The length in bytes of the longest string that a function may build.
    pub(crate) max_allowed_packet: u64,
}

/// The SQL layer that sent a plan. A result must not depend on whether the SQL layer pushes a
/// computation down, so the store follows the SQL layer wherever the two differ:
///
/// | Case | TinySQL | TiDB |
/// |---|---|---|
/// | truth of a float or string | rounded to an integer first | true unless zero |
/// | signedness of integer arithmetic | follows the operands | follows the plan |
/// | members of `IN` after a match | skipped | evaluated |
///
/// A plan is from TiDB if it names a time zone, or if its first executor has a field that TinySQL's
/// version of the protocol lacks. TiDB always sends such a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    TinySql,
    Tidb,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            dialect: Dialect::TinySql,
            flags: 0,
            sql_mode: 0,
            warnings: None,
            time_zone: TimeZone::UTC,
            div_precision_increment: Decimal::DIV_PRECISION_INCREMENT_DEFAULT,
            max_allowed_packet: DEFAULT_MAX_ALLOWED_PACKET,
        }
    }
}

impl Settings {
    /// Rejects statement flags that could change a result and are not implemented.
    pub(crate) fn check_flags(&self) -> Result<()> {
        if self.flags & !KNOWN_FLAGS != 0 {
            return Err(Error::Unsupported(format!(
                "statement flag {:#x}",
                self.flags & !KNOWN_FLAGS
            )));
        }
        if self.dialect == Dialect::Tidb && self.flags & PAD_CHAR_TO_FULL_LENGTH != 0 {
            return Err(Error::Unsupported("statement flag PAD_CHAR_TO_FULL_LENGTH".into()));
        }
        Ok(())
    }
}

/// The evaluation context of one request.
pub(crate) struct Context<'a> {
    budget: &'a mut dyn Budget,
    /// Memory usage in bytes at the last call to `report_memory`.
    reported_bytes: usize,
    /// Bytes reported through `grow` since the last call to `report_memory`.
    added_bytes: usize,
    /// Bytes that functions keep until the request ends.
    retained_bytes: usize,
    /// Bytes allocated or processed since the last budget check.
    unchecked_bytes: usize,
    rng: Option<fastrand::Rng>,
    settings: Settings,
    keeps_time_types: bool,
    warnings: Vec<tipb::Error>,
    warning_count: i64,
}

/// The budget is rechecked each time a request has allocated or processed this many bytes. The same
/// check enforces the deadline, so a request cannot overrun its deadline for long.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// The default limit on warnings in a response. Matches TiKV.
const DEFAULT_MAX_WARNINGS: u64 = 64;
/// The largest warning limit that MySQL allows.
const WARNINGS_MAX: u64 = 65_535;
/// A warning may quote an operand of any length. This limit keeps all warnings within 64 MiB.
const WARNING_BYTES_MAX: usize = 1024;

/// TiDB's default, which applies because TiDB does not send the session's value.
const DEFAULT_MAX_ALLOWED_PACKET: u64 = 64 << 20;

pub(crate) const IGNORE_TRUNCATE: u64 = 1;
pub(crate) const TRUNCATE_AS_WARNING: u64 = 1 << 1;
const PAD_CHAR_TO_FULL_LENGTH: u64 = 1 << 2;
pub(crate) const IN_INSERT: u64 = 1 << 3;
const IN_UPDATE_OR_DELETE: u64 = 1 << 4;
const IN_SELECT: u64 = 1 << 5;
pub(crate) const STATEMENT_TYPES: u64 = IN_INSERT | IN_UPDATE_OR_DELETE | IN_SELECT;
pub(crate) const IGNORE_ZERO_IN_DATE: u64 = 1 << 7;
const DIVISION_BY_ZERO_AS_WARNING: u64 = 1 << 8;
/// The other flags in this mask name the kind of statement, or repeat [`TRUNCATE_AS_WARNING`] for
/// overflows. They do not affect any function.
const KNOWN_FLAGS: u64 = (1 << 12) - 1;

const STRICT_TRANS_TABLES: u64 = 1 << 21;
const STRICT_ALL_TABLES: u64 = 1 << 22;
pub(crate) const NO_ZERO_IN_DATE: u64 = 1 << 23;
pub(crate) const NO_ZERO_DATE: u64 = 1 << 24;
pub(crate) const ALLOW_INVALID_DATES: u64 = 1 << 25;
const ERROR_FOR_DIVISION_BY_ZERO: u64 = 1 << 26;

pub(crate) const OUT_OF_RANGE: i32 = 1690;
const PACKET_OVERFLOW: i32 = 1301;
const DIVISION_BY_ZERO: i32 = 1365;
pub(crate) const TRUNCATED: i32 = 1292;

/// Returns the MySQL error with the given code and message.
pub(crate) fn sql_error(code: i32, message: impl Display) -> Error {
    Error::Value { code, message: message.to_string() }
}

/// Returns MySQL's out-of-range error for the expression `expr`, whose result overflows type `ty`.
pub(crate) fn out_of_range(ty: &str, expr: &str) -> Error {
    let message = format!("{ty} value is out of range in '{expr}'");
    Error::Value { code: OUT_OF_RANGE, message }
}

/// Returns MySQL's message for a text that is not a valid `ty`. It quotes at most 128 characters.
pub(crate) fn truncation(ty: &str, text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(128 * char::MAX.len_utf8())]);
    format!("Truncated incorrect {ty} value: '{text:.128}'")
}

impl<'a> Context<'a> {
    pub(crate) fn new(budget: &'a mut dyn Budget, settings: Settings) -> Context<'a> {
        Context {
            budget,
            reported_bytes: 0,
            added_bytes: 0,
            retained_bytes: 0,
            unchecked_bytes: 0,
            rng: None,
            settings,
            keeps_time_types: false,
            warnings: Vec::new(),
            warning_count: 0,
        }
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.settings.dialect
    }

    pub(crate) fn time_zone(&self) -> &TimeZone {
        &self.settings.time_zone
    }

    /// Returns whether any of the statement flags in `flags` is set.
    pub(crate) fn has_flag(&self, flags: u64) -> bool {
        self.settings.flags & flags != 0
    }

    /// Returns whether any of the `sql_mode` bits in `modes` is set.
    pub(crate) fn has_mode(&self, modes: u64) -> bool {
        self.settings.sql_mode & modes != 0
    }

    fn is_write(&self) -> bool {
        self.has_flag(IN_INSERT | IN_UPDATE_OR_DELETE)
    }

    /// Returns whether an invalid date or a division by zero can fail the statement.
    ///
    /// This is never the case for TiDB, although its flags show a strict mode. TiDB may push down
    /// only a part of a filter, so the store also evaluates rows that the other part excludes. Such
    /// a write succeeds both on TiKV and without pushdown.
    fn is_strict_write(&self) -> bool {
        self.is_write() && self.has_mode(STRICT_TRANS_TABLES | STRICT_ALL_TABLES)
    }

    /// Returns whether a computed time is passed on as an integer datum with its `Time::to_bits`.
    ///
    /// The kind and the precision of such a time can differ from its declared type, and TiDB prints
    /// a time with its own. Only the chunk encoding can return them.
    pub(crate) fn keeps_time_types(&self) -> bool {
        self.keeps_time_types
    }

    pub(crate) fn keep_time_types(&mut self) {
        self.keeps_time_types = true;
    }

    pub(crate) fn div_precision_increment(&self) -> u8 {
        self.settings.div_precision_increment
    }

    pub(crate) fn max_allowed_packet(&self) -> u64 {
        self.settings.max_allowed_packet
    }

    /// Returns the request's random number generator.
    pub(crate) fn rng(&mut self) -> &mut fastrand::Rng {
        self.rng.get_or_insert_with(|| fastrand::Rng::with_seed(self.budget.random_seed()))
    }

    /// Returns the current time since the Unix epoch.
    pub(crate) fn wall_clock(&self) -> std::time::Duration {
        self.budget.wall_clock()
    }

    /// Returns the reading of the budget's clock.
    pub(crate) fn now(&self) -> std::time::Duration {
        self.budget.now()
    }

    /// Records a total memory usage of `bytes` and checks the budget.
    pub(crate) fn report_memory(&mut self, bytes: usize) -> Result<()> {
        self.reported_bytes = bytes;
        self.added_bytes = 0;
        self.check()
    }

    /// Records that memory usage grew by `bytes`. Checks the budget every [`CHECK_INTERVAL_BYTES`].
    #[inline]
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        self.added_bytes = self.added_bytes.saturating_add(bytes);
        self.work(bytes)
    }

    /// Records `bytes` that stay allocated until the request ends, such as a compiled pattern.
    pub(crate) fn retain(&mut self, bytes: usize) -> Result<()> {
        self.retained_bytes += bytes;
        self.work(bytes)
    }

    /// Records work that takes about as long as reading `bytes`, so that a slow function notices
    /// the deadline. Checks the budget every [`CHECK_INTERVAL_BYTES`].
    #[inline]
    pub(crate) fn work(&mut self, bytes: usize) -> Result<()> {
        self.unchecked_bytes = self.unchecked_bytes.saturating_add(bytes);
        if self.unchecked_bytes < CHECK_INTERVAL_BYTES { Ok(()) } else { self.check() }
    }

    /// Checks that the budget allows an allocation of `bytes`, without recording it.
    #[inline]
    pub(crate) fn reserve(&mut self, bytes: usize) -> Result<()> {
        let added_bytes = self.added_bytes;
        let result = self.grow(bytes);
        self.added_bytes = added_bytes;
        result
    }

    /// Like [`reserve`](Context::reserve), for the string that the SQL function `name` is about to
    /// build. Returns false if the string would exceed `max_allowed_packet`. The result of the
    /// function is then NULL.
    ///
    /// # Errors
    /// Returns MySQL error 1301 instead of false if the statement treats truncation as an error.
    pub(crate) fn reserve_result(&mut self, name: &str, bytes: usize) -> Result<bool> {
        let limit = self.max_allowed_packet();
        if bytes as u64 <= limit {
            return self.reserve(bytes).map(|()| true);
        }
        let message =
            format!("Result of {name}() was larger than max_allowed_packet ({limit}) - truncated");
        if !self.has_flag(IGNORE_TRUNCATE | TRUNCATE_AS_WARNING) {
            return Err(sql_error(PACKET_OVERFLOW, message));
        }
        self.warn(PACKET_OVERFLOW, message);
        Ok(false)
    }

    /// Returns the growth since the last call to `report_memory`.
    pub(crate) fn added_bytes(&self) -> usize {
        self.added_bytes
    }

    /// Corrects the growth since the last call to `report_memory`, after memory was freed.
    pub(crate) fn set_added_bytes(&mut self, bytes: usize) {
        self.added_bytes = bytes;
    }

    /// Checks the budget against the current memory usage.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.unchecked_bytes = 0;
        let lasting_bytes = self.reported_bytes + self.retained_bytes;
        self.budget.check(lasting_bytes.saturating_add(self.added_bytes))
    }

    /// Handles a division by zero according to the statement flags and SQL mode. On success, the
    /// result of the division is NULL.
    ///
    /// # Errors
    /// Returns MySQL error 1365 if a write statement in strict mode must fail on division by zero.
    pub(crate) fn divided_by_zero(&mut self) -> Result<()> {
        if self.is_write() && !self.has_mode(ERROR_FOR_DIVISION_BY_ZERO) {
            return Ok(());
        }
        if self.is_strict_write() && !self.has_flag(DIVISION_BY_ZERO_AS_WARNING) {
            return Err(sql_error(DIVISION_BY_ZERO, "Division by 0"));
        }

        self.warn(DIVISION_BY_ZERO, "Division by 0");
        Ok(())
    }

    /// Handles an invalid date or interval. The MySQL error becomes a warning, unless the request
    /// is a write that sends a strict SQL mode.
    pub(crate) fn invalid_time(&mut self, error: Error) -> Result<()> {
        if self.is_strict_write() { self.tolerate(error) } else { self.downgrade(error) }
    }

    /// Handles a string that does not fully parse as a number of type `ty`.
    ///
    /// # Errors
    /// Returns MySQL error 1292 unless the statement flags ignore truncation or downgrade it to a
    /// warning.
    pub(crate) fn truncated(&mut self, ty: &str, text: &[u8]) -> Result<()> {
        self.tolerate(sql_error(TRUNCATED, truncation(ty, text)))
    }

    /// Handles a truncation, or an overflow in a conversion. The statement flags decide whether the
    /// MySQL error is ignored, becomes a warning, or is returned. Any other kind of error is always
    /// returned.
    pub(crate) fn tolerate(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Value { .. } if self.has_flag(IGNORE_TRUNCATE) => {}
            Error::Value { code, message } if self.has_flag(TRUNCATE_AS_WARNING) => {
                self.warn(code, message);
            }
            error => return Err(error),
        }
        Ok(())
    }

    /// Turns a MySQL error that TiDB raises, but TiKV does not, into a warning.
    ///
    /// The store also evaluates rows that TiDB's part of a filter excludes. An error there would fail a
    /// statement that succeeds both on TiKV and without pushdown.
    pub(crate) fn downgrade(&mut self, error: Error) -> Result<()> {
        let Error::Value { code, message } = error else { return Err(error) };
        self.warn(code, message);
        Ok(())
    }

    /// Raises a warning. A response counts all warnings, but lists only the first ones.
    pub(crate) fn warn(&mut self, code: i32, message: impl Display) {
        self.warning_count += 1;
        let limit = self.settings.warnings.unwrap_or(DEFAULT_MAX_WARNINGS).min(WARNINGS_MAX);
        if (self.warnings.len() as u64) < limit {
            let mut message = message.to_string();
            message.truncate(message.floor_char_boundary(WARNING_BYTES_MAX));
            message.shrink_to_fit();
            self.warnings.push(tipb::Error { code: Some(code), msg: Some(message) });
        }
    }

    /// Returns the number of stored warnings and the total warning count, for use with
    /// `rollback_warnings`.
    pub(crate) fn warnings_checkpoint(&self) -> (usize, i64) {
        (self.warnings.len(), self.warning_count)
    }

    /// Discards the warnings raised since the given checkpoint.
    pub(crate) fn rollback_warnings(&mut self, (stored, total): (usize, i64)) {
        self.warnings.truncate(stored);
        self.warning_count = total;
    }

    /// Moves the warnings into a response that contains nothing else.
    pub(crate) fn take_warnings(&mut self) -> tipb::SelectResponse {
        tipb::SelectResponse {
            warnings: mem::take(&mut self.warnings),
            warning_count: (self.warning_count != 0).then_some(self.warning_count),
            ..Default::default()
        }
    }
}
