//! Converts between the text of a value and its datum.

use std::fmt::Write;

use coprocessor::codec::datum::{self, Datum};
use mysql_types::{
    Decimal, Duration, FieldFlags, FieldType as SqlType, Fsp, Json, JsonBuf, Time, TimeKind,
    TimeParts, Vector,
};
use proto::tipb::FieldType;

use super::case::Parsed;

pub(super) fn sql_type(field_type: &FieldType) -> SqlType {
    SqlType::from_code(field_type.tp()).unwrap()
}

pub(super) fn is_unsigned(field_type: &FieldType) -> bool {
    FieldFlags(field_type.flag()).contains(FieldFlags::UNSIGNED)
        || matches!(sql_type(field_type), SqlType::Enum | SqlType::Set)
}

/// Returns the datum for the text of a value. Completes `field_type` with the value's scale.
pub(super) fn parse(field_type: &mut FieldType, bytes: &[u8]) -> Parsed<Vec<u8>> {
    let sql_type = sql_type(field_type);
    if sql_type.is_string() {
        return Ok(stored(field_type, bytes));
    }

    let text = str::from_utf8(bytes)?;
    let mut out = Vec::new();
    let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
    let scale = fraction.len() as i32;

    match (sql_type, sql_type.time_kind()) {
        (SqlType::Double, _) => datum::write_real(&mut out, text.parse()?),
        _ if sql_type.is_float() => datum::write_real(&mut out, text.parse::<f32>()?.into()),
        (SqlType::Decimal, _) => {
            let value: Decimal = text.parse()?;
            field_type.flen.get_or_insert(value.precision().into());
            field_type.decimal.get_or_insert(value.scale().into());

            // A row keeps the column's integer digits, which decide the size of a product.
            let precision = field_type.flen() - field_type.decimal() + i32::from(value.scale());
            let mut stored = Vec::new();
            if value.encode_as(precision as u8, value.scale(), &mut stored).is_err() {
                value.encode(&mut stored);
            }
            Datum::Decimal(&stored).write_value(&mut out);
        }
        (SqlType::Duration, _) => {
            field_type.decimal.get_or_insert(scale);
            datum::write_int(&mut out, nanos(text)?);
        }
        (SqlType::Json, _) => {
            let json = JsonBuf::parse(bytes).map_err(|error| format!("{error:?}"))?;
            datum::write_json(&mut out, json.as_json());
        }
        (SqlType::Vector, _) => {
            let elements = text.split(['[', ',', ' ', ']']).filter(|element| !element.is_empty());
            let elements = elements.map(str::parse).collect::<Result<Vec<f32>, _>>()?;
            let mut vector = (elements.len() as u32).to_le_bytes().to_vec();
            vector.extend(elements.into_iter().flat_map(f32::to_le_bytes));
            out = stored(field_type, &vector);
        }
        (_, Some(kind)) => {
            let fsp = Fsp::new(*field_type.decimal.get_or_insert(scale));
            let mut fields = text.split(['-', ' ', ':', '.']);
            let year = fields.next().unwrap_or("").parse()?;
            let mut next = || fields.next().map_or(Ok(0), str::parse);
            let month = next()?;
            let day = next()?;
            let hour = next()?;
            let minute = next()?;
            let second = next()?;

            let microsecond = format!("{fraction:0<6}").parse()?;
            let parts = TimeParts { year, month, day, hour, minute, second, microsecond };
            datum::write_uint(&mut out, Time::new(parts, kind, fsp)?.to_packed());
        }
        _ if is_unsigned(field_type) => datum::write_uint(&mut out, text.parse()?),
        _ => datum::write_int(&mut out, text.parse()?),
    }
    Ok(out)
}

/// Returns the datum for the stored form of a string, a document or a vector.
pub(super) fn stored(field_type: &FieldType, bytes: &[u8]) -> Vec<u8> {
    let datum = match sql_type(field_type) {
        SqlType::Json => Datum::Json(bytes),
        SqlType::Vector => Datum::Vector(bytes),
        _ => Datum::Bytes(bytes.into()),
    };
    let mut out = Vec::new();
    datum.write_value(&mut out);
    out
}

/// Parses a signed `hours:minutes[:seconds[.fraction]]`.
pub(super) fn nanos(text: &str) -> Parsed<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut nanos: i64 = format!("{fraction:0<9}").parse()?;
    for (field, unit_s) in whole.trim_start_matches('-').split(':').zip([3600, 60, 1]) {
        nanos += field.parse::<i64>()? * unit_s * 1_000_000_000;
    }
    Ok(if text.starts_with('-') { -nanos } else { nanos })
}

/// Formats a result of the given type. A time shows its fraction if the type omits the precision or
/// declares too few digits. A TIMESTAMP is in UTC.
pub(super) fn show(datum: &Datum<'_>, field_type: &FieldType) -> String {
    let sql_type = sql_type(field_type);
    let fsp = |microsecond: u32| {
        let needed = format!("{microsecond:06}").trim_end_matches('0').len() as i32;
        Fsp::new(field_type.decimal().max(needed))
    };

    match (datum, sql_type.time_kind()) {
        (Datum::Null, _) => "NULL".into(),
        (Datum::Int(nanos), _) if sql_type == SqlType::Duration => {
            let microsecond = (nanos.unsigned_abs() / 1000 % 1_000_000) as u32;
            Duration::from_nanos(*nanos, fsp(microsecond)).to_string()
        }
        (Datum::Uint(packed), Some(kind)) => {
            let parts = Time::from_packed(*packed, TimeKind::DateTime, Fsp::MAX).unwrap().parts();
            Time::new(parts, kind, fsp(parts.microsecond)).unwrap().to_string()
        }
        (Datum::Int(value), _) => value.to_string(),
        (Datum::Uint(value), _) => value.to_string(),
        (Datum::Real(value), _) => format!("{value:?}"),
        (Datum::Bytes(bytes), _) => format!("'{}'", escape(bytes).replace('\'', "\\'")),
        (Datum::Decimal(stored), _) => Decimal::decode(&mut &stored[..]).unwrap().to_string(),
        (Datum::Json(stored), _) => Json::decode(&mut &stored[..]).unwrap().to_string(),
        (Datum::Vector(stored), _) => Vector::decode(&mut &stored[..]).unwrap().to_string(),
    }
}

/// Escapes backslashes, control characters and invalid UTF-8, and abbreviates a long string.
pub(super) fn escape(bytes: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 400;
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(SHOWN_BYTES_MAX)].utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' | '\0'..' ' | '\x7f' => write!(text, "{}", (character as u8).escape_ascii()),
                _ => text.write_char(character),
            }
            .unwrap();
        }
        write!(text, "{}", chunk.invalid().escape_ascii()).unwrap();
    }
    if bytes.len() > SHOWN_BYTES_MAX {
        write!(text, "... ({} bytes)", bytes.len()).unwrap();
    }
    text
}
