//! How TiDB evaluates the operands of a call: their order, which of them it skips, and what it does
//! with their errors.
//!
//! These rules decide which warnings and errors a query raises. They do not apply to TinySQL.

use std::fmt::Display;

use proto::tipb::ScalarFuncSig as Sig;

use super::kernel::Mode;
use super::vector::{Item, Items, Vector};
use crate::context::{TRUNCATED, sql_error};
use crate::value::Kind;
use crate::{Error, Result};

pub(super) const REGEXP_ERROR: i32 = 1139;
const UNKNOWN_ERROR: i32 = 1105;
const INVALID_JSON_TEXT: i32 = 3140;

/// What a function does with a MySQL error from anywhere in an operand.
#[derive(Clone, Copy, Debug)]
pub(super) enum Catch {
    /// Takes the operand as NULL.
    AsNull(Kind),
    /// Takes the operand as the zero time if the error is a truncation, and otherwise as NULL.
    AsZeroTime,
    /// Takes the operand as NULL, unless the error is about invalid JSON text.
    AsNullJson,
    /// Quotes the error in an error about regular expressions.
    InRegexpError {
        /// Whether the operand casts JSON to an integer.
        casts_json: bool,
    },
}

/// Returns whether TiDB has only a row-wise form of a function.
pub(super) fn is_row_wise(sig: Sig) -> bool {
    use Sig::*;
    matches!(
        sig,
        Conv | JsonValidJsonSig
            | JsonValidStringSig
            | JsonValidOthersSig
            | CastVectorFloat32AsString
            | CastVectorFloat32AsVectorFloat32
            | UnaryNotJson
            | IfVectorFloat32
            | IfNullVectorFloat32
            | CaseWhenVectorFloat32
            | CoalesceVectorFloat32
            | VectorFloat32IsNull
            | LtVectorFloat32
            | LeVectorFloat32
            | GtVectorFloat32
            | GeVectorFloat32
            | EqVectorFloat32
            | NeVectorFloat32
            | NullEqVectorFloat32
    )
}

/// Returns the indices of a call's operands in the order of their evaluation.
pub(super) fn order(sig: Sig, mode: Mode, arity: usize) -> Vec<usize> {
    let is_date_add = || ["AddDate", "SubDate"].iter().any(|p| sig.as_str_name().starts_with(p));
    let mut order: Vec<usize> = (0..arity).collect();
    match sig {
        Sig::Conv => order.rotate_left(1),
        Sig::FromUnixTime2Arg if mode != Mode::Vectorised => order.reverse(),
        // All paths precede the values.
        Sig::JsonSetSig | Sig::JsonInsertSig | Sig::JsonReplaceSig => {
            order[1..].sort_by_key(|nth| nth.is_multiple_of(2));
        }
        _ if mode == Mode::Vectorised && is_date_add() => order.reverse(),
        _ => {}
    }
    order
}

/// Takes items in the [order] of evaluation, and returns them in the order of the plan.
pub(super) fn in_plan_order<T>(items: Vec<T>, order: &[usize]) -> Vec<T> {
    let mut items: Vec<_> = order.iter().zip(items).collect();
    items.sort_by_key(|(nth, _)| **nth);
    items.into_iter().map(|(_, item)| item).collect()
}

/// Returns whether the row-wise form of a function returns as soon as the `nth` operand is NULL.
/// Most functions do so if that NULL makes the result NULL, which `is_strict` tells.
pub(super) fn stops_at_null(sig: Sig, nth: usize, is_strict: bool) -> bool {
    use Sig::*;
    match sig {
        ModReal | ModIntSignedSigned | ModIntSignedUnsigned => false,
        ModIntUnsignedSigned | ModIntUnsignedUnsigned => false,
        PlusInt | MinusInt | MultiplyInt | MultiplyIntUnsigned | MinusReal | MultiplyReal => true,
        Concat | JsonExtractSig | JsonRemoveSig | JsonMergeSig => true,
        JsonObjectSig => nth == 0,
        JsonSetSig | JsonInsertSig | JsonReplaceSig | JsonArrayAppendSig => {
            nth == 0 || !nth.is_multiple_of(2)
        }
        _ => is_strict || is_regexp(sig),
    }
}

/// Returns whether the row-wise form of a function returns as soon as an operand equals the first.
pub(super) fn stops_at_match(sig: Sig) -> bool {
    matches!(sig, Sig::FieldInt | Sig::FieldReal | Sig::FieldString)
}

/// Returns whether a function takes a regular expression. Even the vectorised form of such a
/// function returns as soon as a constant operand is NULL.
pub(super) fn is_regexp(sig: Sig) -> bool {
    use Sig::*;
    matches!(sig, RegexpLikeSig | RegexpInStrSig | RegexpSubstrSig | RegexpReplaceSig)
}

/// Returns how a function handles an error in its `nth` operand, or `None` if it passes it on.
pub(super) fn catch(sig: Sig, mode: Mode, nth: usize) -> Option<Catch> {
    match sig {
        Sig::Hour | Sig::Minute | Sig::Second | Sig::MicroSecond => {
            Some(Catch::AsNull(Kind::Duration))
        }
        Sig::UnixTimestampDec => Some(Catch::AsNull(Kind::Time)),
        Sig::UnixTimestampInt => Some(Catch::AsZeroTime),
        Sig::IfNullJson if nth == 0 && mode != Mode::Vectorised => Some(Catch::AsNullJson),
        Sig::RegexpSubstrSig if nth < 2 => None,
        _ => (is_regexp(sig) && mode == Mode::Vectorised)
            .then_some(Catch::InRegexpError { casts_json: false }),
    }
}

impl Catch {
    /// Returns the handler for an operand that turned out to be a call of `sig`.
    pub(super) fn for_call(self, sig: Sig) -> Catch {
        match self {
            Catch::InRegexpError { .. } => {
                Catch::InRegexpError { casts_json: sig == Sig::CastJsonAsInt }
            }
            _ => self,
        }
    }

    /// Returns the value that replaces a failed operand in one row, or the error that replaces the
    /// operand's error.
    pub(super) fn handle<'a>(self, code: i32, message: &str) -> Result<Vector<'a>> {
        match self {
            Catch::AsNull(kind) => Ok(Vector::null(kind)),
            Catch::AsZeroTime if code == TRUNCATED => {
                Ok(Vector::Time(Items::of(vec![Item::placeholder()])))
            }
            Catch::AsZeroTime => Ok(Vector::null(Kind::Time)),
            Catch::AsNullJson if code == INVALID_JSON_TEXT => Err(sql_error(code, message)),
            Catch::AsNullJson => Ok(Vector::null(Kind::Json)),
            Catch::InRegexpError { casts_json } => Err(in_regexp_error(code, message, casts_json)),
        }
    }
}

/// Quotes another error. TiDB prints its code, and the name of the package that defines it.
pub(super) fn in_regexp_error(code: i32, message: &str, casts_json: bool) -> Error {
    let package = match code {
        UNKNOWN_ERROR => return regexp_error(message),
        1300 => "parser",
        REGEXP_ERROR | 1301 | 1365 | 1411 | 3854 => "expression",
        3140..=3152 | 3157 | 3158 => "json",
        _ => "types",
    };
    let cause = format!("[{package}:{code}]{message}");
    // TiDB shortens only the errors that carry no stack trace.
    let truncated =
        message.strip_prefix("Truncated incorrect ").and_then(|rest| rest.split(' ').next());
    match (code, truncated, casts_json) {
        (3149 | 3153, ..) | (_, Some("time" | "FLOAT"), _) | (_, Some("INTEGER"), true) => {
            regexp_error(format_args!("{cause:.64}"))
        }
        _ => regexp_error(cause),
    }
}

/// Returns MySQL's error for a regular expression.
pub(super) fn regexp_error(cause: impl Display) -> Error {
    sql_error(REGEXP_ERROR, format_args!("Got error '{cause}' from regexp"))
}
