//! Decodes both encodings of a response to text, with the types that the plan declares.

use coprocessor::codec::datum::Datum;
use mysql_types::{Decimal, FieldType as SqlType, Fsp, Rounding, Time, TimeKind, TimeZone};
use proto::tipb::{ColumnInfo, DagRequest, EncodeType, Expr, FieldType, SelectResponse};

/// Returns the rows of the result, or of the intermediate output if the plan has one.
pub(super) fn rows(plan: &DagRequest, response: &SelectResponse) -> Vec<Vec<String>> {
    let (encoding, chunks) = match &response.intermediate_outputs[..] {
        [] => (response.encode_type(), &response.chunks),
        outputs => (outputs[0].encode_type(), &outputs[0].chunks),
    };
    assert_eq!(encoding, response.encode_type());

    let types = output_types(plan);
    let zone = TimeZone::from_request(plan.time_zone_name(), plan.time_zone_offset()).unwrap();
    let mut rows = Vec::new();
    for chunk in chunks {
        let mut rest = chunk.rows_data();
        if encoding == EncodeType::TypeChunk {
            let columns: Vec<_> = types.iter().map(|ty| read_column(&mut rest, ty)).collect();
            assert!(rest.is_empty() && columns.iter().all(|one| one.len() == columns[0].len()));
            let row = |at: usize| columns.iter().map(|column| column[at].clone()).collect();
            rows.extend((0..columns[0].len()).map(row));
        }
        while !rest.is_empty() {
            let datums =
                types.iter().map(|ty| show_datum(Datum::read(&mut rest).unwrap(), ty, &zone));
            rows.push(datums.collect());
        }
    }
    rows
}

/// Returns the declared types of the columns that [`rows`] returns.
pub(super) fn output_types(plan: &DagRequest) -> Vec<FieldType> {
    let of_column = |column: &ColumnInfo| FieldType {
        tp: column.tp,
        flen: column.column_len,
        decimal: column.decimal,
        elems: column.elems.clone(),
        ..FieldType::default()
    };
    let of_expression = |expression: &Expr| expression.field_type.clone().unwrap();
    let channel = plan.intermediate_output_channels.first();

    let mut types: Vec<FieldType> = Vec::new();
    for executor in &plan.executors {
        if let Some(scan) = &executor.tbl_scan {
            types = scan.columns.iter().map(of_column).collect();
        } else if let Some(scan) = &executor.idx_scan {
            types = scan.columns.iter().map(of_column).collect();
        } else if let Some(projection) = &executor.projection {
            types = projection.exprs.iter().map(of_expression).collect();
        } else if let Some(groups) = &executor.aggregation {
            types = groups.agg_func.iter().chain(&groups.group_by).map(of_expression).collect();
        }
        if channel.is_some_and(|channel| executor.parent_idx == channel.executor_idx) {
            break;
        }
    }

    let offsets = channel.map_or(&plan.output_offsets, |channel| &channel.output_offsets);
    offsets.iter().map(|&offset| types[offset as usize].clone()).collect()
}

fn show_datum(datum: Datum<'_>, ty: &FieldType, zone: &TimeZone) -> String {
    let sql_type = SqlType::from_code(ty.tp()).unwrap();
    match (datum, sql_type) {
        (Datum::Null, _) => "NULL".into(),
        (Datum::Uint(packed), _) if sql_type.time_kind().is_some() => {
            let kind = sql_type.time_kind().unwrap();
            let time = Time::from_packed(packed, kind, Fsp::new(ty.decimal())).unwrap();
            let local = if kind == TimeKind::Timestamp { zone.to_local(time) } else { Ok(time) };
            format!("{:?}", local.unwrap())
        }
        (Datum::Uint(number), SqlType::Enum | SqlType::Set) => {
            let is_member = |at: u64| match sql_type {
                SqlType::Enum => number == at + 1,
                _ => number >> at & 1 == 1,
            };
            let members = (0..).zip(&ty.elems).filter(|(at, _)| is_member(*at));
            format!("{number} {}", members.map(|(_, name)| &name[..]).collect::<Vec<_>>().join(","))
        }
        (Datum::Uint(bits), SqlType::Bit) => {
            let bytes = &bits.to_be_bytes()[8 - (ty.flen() as usize).div_ceil(8)..];
            bytes.escape_ascii().to_string()
        }
        (Datum::Int(value), _) => value.to_string(),
        (Datum::Uint(value), _) => (value as i64).to_string(),
        (Datum::Real(value), SqlType::Float) => (value as f32).to_string(),
        (Datum::Real(value), _) => value.to_string(),
        (Datum::Decimal(mut stored), _) => {
            let value = Decimal::decode(&mut stored).unwrap();
            let scale = u8::try_from(ty.decimal()).unwrap_or(u8::MAX).min(value.scale());
            value.round(scale.into(), Rounding::HalfUp).value().to_string()
        }
        (Datum::Bytes(bytes), _) => bytes.escape_ascii().to_string(),
        (Datum::Json(bytes) | Datum::Vector(bytes), _) => bytes.escape_ascii().to_string(),
    }
}

fn read_column(input: &mut &[u8], ty: &FieldType) -> Vec<String> {
    let mut take = |len: usize| input.split_off(..len).unwrap();
    let rows = number(take(4)) as usize;
    let nulls = number(take(4)) as usize;
    let bitmap = (nulls != 0).then(|| take(rows.div_ceil(8)));
    let is_null = |at: usize| bitmap.is_some_and(|bitmap| bitmap[at / 8] >> (at % 8) & 1 == 0);
    assert_eq!((0..rows).filter(|&at| is_null(at)).count(), nulls);

    let sql_type = SqlType::from_code(ty.tp()).unwrap();
    let fixed = |width: usize| (0..=rows).map(|at| at * width).collect();
    let offsets: Vec<usize> = match ty.tp() {
        4 => fixed(4),
        1..=3 | 5 | 7..=13 => fixed(8),
        246 => fixed(40),
        _ => (0..=rows).map(|_| number(take(8)) as usize).collect(),
    };
    let values = take(offsets[rows]);
    let show = |at: usize| {
        if is_null(at) {
            "NULL".into()
        } else {
            show_value(&values[offsets[at]..offsets[at + 1]], sql_type)
        }
    };
    (0..rows).map(show).collect()
}

fn show_value(value: &[u8], ty: SqlType) -> String {
    match ty {
        _ if ty.is_integer() => (number(value) as i64).to_string(),
        _ if ty.time_kind().is_some() => show_time(number(value)),
        SqlType::Year | SqlType::Duration => (number(value) as i64).to_string(),
        SqlType::Float => f32::from_bits(number(value) as u32).to_string(),
        SqlType::Double => f64::from_bits(number(value)).to_string(),
        SqlType::Decimal => show_decimal(value),
        SqlType::Enum | SqlType::Set => {
            format!("{} {}", number(&value[..8]), String::from_utf8_lossy(&value[8..]))
        }
        _ => value.escape_ascii().to_string(),
    }
}

fn show_time(bits: u64) -> String {
    let field = |shift: u32, width: u32| bits >> shift & ((1 << width) - 1);
    let date = format!("{:04}-{:02}-{:02}", field(50, 14), field(46, 4), field(41, 5));
    let time = format!("{:02}:{:02}:{:02}", field(36, 5), field(30, 6), field(24, 6));
    let kind = if field(0, 1) == 1 { "TIMESTAMP" } else { "DATETIME" };
    match field(1, 3) as usize {
        7 => format!("DATE '{date}'"),
        0 => format!("{kind} '{date} {time}'"),
        digits => format!("{kind} '{date} {time}.{}'", &format!("{:06}", field(4, 20))[..digits]),
    }
}

fn show_decimal(value: &[u8]) -> String {
    let digits: String = value[4..].chunks(4).map(|word| format!("{:09}", number(word))).collect();
    let (integer, fraction) = digits.split_at(usize::from(value[0]).next_multiple_of(9));
    let (padding, integer) = integer.split_at(integer.len() - usize::from(value[0]));
    let (fraction, unused) = fraction.split_at(value[1].into());
    assert!(padding.chars().chain(unused.chars()).all(|digit| digit == '0'), "{value:?}");
    let text = format!("{}0{integer}.{fraction}", ["", "-"][usize::from(value[3])]);
    let exact = Decimal::parse(text.trim_end_matches('.').as_bytes()).unwrap().value();
    exact.round(value[2].into(), Rounding::HalfUp).value().to_string()
}

/// Decodes a little-endian integer.
fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |high, &byte| high << 8 | u64::from(byte))
}
