//! Per-request evaluation context: memory accounting, SQL mode handling and warnings.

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
    /// MySQL's `sql_mode` bits.
    pub(crate) sql_mode: u64,
    /// The maximum number of warnings to include in the response.
    pub(crate) warnings: Option<u64>,
    /// The time zone of the SQL session.
    pub(crate) time_zone: TimeZone,
    /// The number of digits that a decimal division adds to the scale of the dividend.
    pub(crate) div_precision_increment: u8,
}

/// The SQL layer that sent a plan. A result must not depend on whether the SQL layer pushes a
/// computation down, so the store follows the SQL layer wherever the two differ:
///
/// | Case | TinySQL | TiDB |
/// |---|---|---|
/// | truth of a float or string | rounded to an integer first | true unless zero |
/// | division by zero fails | as `sql_mode` says | as the statement flags say |
/// | sum of floats overflows | infinity | error |
/// | signedness of integer arithmetic | follows the operands | follows the plan |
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
    settings: Settings,
    warnings: Vec<tipb::Error>,
    warning_count: i64,
}

/// The budget is rechecked each time memory usage grows by this many bytes. The same check enforces
/// the deadline, so a request that keeps producing data cannot overrun its deadline for long.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// The default limit on warnings in a response. Matches TiKV.
const DEFAULT_MAX_WARNINGS: u64 = 64;
/// The largest warning limit that MySQL allows.
const WARNINGS_MAX: u64 = 65_535;

const IGNORE_TRUNCATE: u64 = 1;
const TRUNCATE_AS_WARNING: u64 = 1 << 1;
const PAD_CHAR_TO_FULL_LENGTH: u64 = 1 << 2;
const IN_INSERT: u64 = 1 << 3;
const IN_UPDATE_OR_DELETE: u64 = 1 << 4;
const DIVISION_BY_ZERO_AS_WARNING: u64 = 1 << 8;
/// The other flags in this mask name the kind of statement, or control casts and the parsing of
/// dates. They do not affect any supported function.
const KNOWN_FLAGS: u64 = (1 << 12) - 1;

const STRICT_TRANS_TABLES: u64 = 1 << 22;
const STRICT_ALL_TABLES: u64 = 1 << 23;
const ERROR_FOR_DIVISION_BY_ZERO: u64 = 1 << 27;

const OUT_OF_RANGE: i32 = 1690;
const DIVISION_BY_ZERO: i32 = 1365;
pub(crate) const TRUNCATED: i32 = 1292;

/// Returns MySQL's out-of-range error for the expression `expr`, whose result overflows type `ty`.
pub(crate) fn out_of_range(ty: &str, expr: &str) -> Error {
    let message = format!("{ty} value is out of range in '{expr}'");
    Error::Value { code: OUT_OF_RANGE, message }
}

impl<'a> Context<'a> {
    pub(crate) fn new(budget: &'a mut dyn Budget, settings: Settings) -> Context<'a> {
        Context {
            budget,
            reported_bytes: 0,
            added_bytes: 0,
            settings,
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

    /// Returns the reading of the budget's clock.
    pub(crate) fn now(&self) -> std::time::Duration {
        self.budget.now()
    }

    /// Returns a new random seed from the budget.
    pub(crate) fn random_seed(&mut self) -> u64 {
        self.budget.random_seed()
    }

    /// Records a total memory usage of `bytes` and checks the budget.
    pub(crate) fn report_memory(&mut self, bytes: usize) -> Result<()> {
        self.reported_bytes = bytes;
        self.added_bytes = 0;
        self.budget.check(bytes)
    }

    /// Records that memory usage grew by `bytes`. Checks the budget every [`CHECK_INTERVAL_BYTES`].
    #[inline]
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        let before = self.added_bytes / CHECK_INTERVAL_BYTES;
        self.added_bytes += bytes;
        if before == self.added_bytes / CHECK_INTERVAL_BYTES { Ok(()) } else { self.check() }
    }

    /// Checks the budget against the current memory usage.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.budget.check(self.reported_bytes + self.added_bytes)
    }

    /// Handles a division by zero according to the statement flags and SQL mode. On success, the
    /// result of the division is NULL.
    ///
    /// # Errors
    /// Returns MySQL error 1365 if a write statement in strict mode must fail on division by zero.
    pub(crate) fn divided_by_zero(&mut self) -> Result<()> {
        let Settings { dialect, flags, sql_mode, .. } = self.settings;
        let error = || Error::Value { code: DIVISION_BY_ZERO, message: "Division by 0".into() };
        if dialect == Dialect::Tidb {
            if flags & DIVISION_BY_ZERO_AS_WARNING == 0 {
                return Err(error());
            }
        } else if flags & (IN_INSERT | IN_UPDATE_OR_DELETE) != 0 {
            if sql_mode & ERROR_FOR_DIVISION_BY_ZERO == 0 {
                return Ok(());
            }
            let is_strict = sql_mode & (STRICT_TRANS_TABLES | STRICT_ALL_TABLES) != 0;
            if is_strict && flags & DIVISION_BY_ZERO_AS_WARNING == 0 {
                return Err(error());
            }
        }
        self.warn(error);
        Ok(())
    }

    /// Handles a string that does not fully parse as a number of type `ty`.
    ///
    /// # Errors
    /// Returns MySQL error 1292 unless the statement flags ignore truncation or downgrade it to a
    /// warning.
    pub(crate) fn truncated(&mut self, ty: &str, text: &[u8]) -> Result<()> {
        const MAX_QUOTED_LEN: usize = 128;
        let error = || {
            let text = String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_LEN)]);
            let message = format!("Truncated incorrect {ty} value: '{text}'");
            Error::Value { code: TRUNCATED, message }
        };
        let flags = self.settings.flags;
        if flags & IGNORE_TRUNCATE != 0 {
            return Ok(());
        }
        if flags & TRUNCATE_AS_WARNING == 0 {
            return Err(error());
        }
        self.warn(error);
        Ok(())
    }

    fn warn(&mut self, warning: impl FnOnce() -> Error) {
        self.warning_count += 1;
        let limit = self.settings.warnings.unwrap_or(DEFAULT_MAX_WARNINGS).min(WARNINGS_MAX);
        if (self.warnings.len() as u64) < limit
            && let Error::Value { code, message } = warning()
        {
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
