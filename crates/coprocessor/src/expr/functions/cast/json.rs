//! Casts to JSON and to vectors.

use mysql_types::{Decimal, Duration, FieldFlags, Fsp, Json, JsonBuf, Time};
use proto::tipb::ScalarFuncSig as Sig;

use super::is_binary_string;
use crate::Result;
use crate::context::{Context, sql_error};
use crate::expr::kernel::{CallSite, Floats, Kernel, kernel};
use crate::value::SqlType;

const UNKNOWN_ERROR: i32 = 1105;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsJson => kernel!(from_int),
        Sig::CastRealAsJson => kernel!(JsonBuf::double),
        Sig::CastDecimalAsJson => kernel!(|value: Decimal| JsonBuf::double(value.to_f64())),
        Sig::CastStringAsJson => kernel!(from_string),
        Sig::CastTimeAsJson => kernel!(|value: Time| JsonBuf::from(value)),
        Sig::CastDurationAsJson => {
            kernel!(|value: Duration| JsonBuf::from(value.with_fsp(Fsp::MAX)))
        }
        Sig::CastJsonAsJson => kernel!(Json::to_buf),
        Sig::CastVectorFloat32AsVectorFloat32 => kernel!(check_dimensions),
        _ => return None,
    })
}

fn from_int(site: &CallSite, value: i64) -> JsonBuf {
    let source = &site.operands[0];
    if source.flags.contains(FieldFlags::BOOLEAN) {
        (value != 0).into()
    } else if source.flags.contains(FieldFlags::UNSIGNED) || source.sql_type == SqlType::Year {
        (value as u64).into()
    } else {
        value.into()
    }
}

/// A binary string becomes an opaque value. Text is parsed or quoted, as the result type says.
fn from_string(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<JsonBuf> {
    let source = &site.origins[0].field_type;
    if is_binary_string(source) {
        let is_fixed = source.sql_type == SqlType::Char && source.flen > 0;
        let len = if is_fixed { source.flen as usize } else { text.len() };
        cx.reserve(len.saturating_mul(2))?;
        let mut bytes = text.to_vec();
        bytes.resize(len, 0);
        return Ok(JsonBuf::opaque(source.sql_type.code(), &bytes));
    }
    if !site.result.flags.contains(FieldFlags::PARSE_TO_JSON) {
        return Ok(JsonBuf::string(text));
    }
    cx.reserve(text.len().saturating_mul(JsonBuf::PARSE_GROWTH_MAX))?;
    JsonBuf::parse(text).map_err(|error| sql_error(error.code(), error))
}

/// A mismatch is only a warning, for the reason that [`Context::downgrade`] gives.
fn check_dimensions<'v>(cx: &mut Context<'_>, site: &CallSite, vector: Floats<'v>) -> Floats<'v> {
    let len = vector.len();
    let declared = site.result.flen;
    if usize::try_from(declared).is_ok_and(|declared| declared != len) {
        let message = format_args!("vector has {len} dimensions, does not fit VECTOR({declared})");
        cx.warn(UNKNOWN_ERROR, message);
    }
    vector
}
