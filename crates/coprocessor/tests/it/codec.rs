//! Tests that datums, rows and keys match TinySQL's encoding, round-trip, and preserve sort order.

use std::{borrow::Cow, cmp::Ordering};

use coprocessor::codec::{
    DecodeError,
    datum::{self, Datum},
    key,
    row::{self, Cell, Row, RowWriter},
};
use proptest::prelude::*;

pub(crate) fn hex(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2).map(|digits| std::str::from_utf8(digits).unwrap());
    digits.map(|digits| u8::from_str_radix(digits, 16).unwrap()).collect()
}

fn bytes(value: &str) -> Datum<'_> {
    Datum::Bytes(Cow::Borrowed(value.as_bytes()))
}

pub(crate) fn encode_value(datum: &Datum<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    datum.write_value(&mut out);
    out
}

pub(crate) fn encode_key(datum: &Datum<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    datum.write_key(&mut out);
    out
}

/// Each case lists a datum with TinySQL's key encoding and value encoding.
#[test]
fn datum_encoding_matches_tinysql() {
    let cases = [
        (Datum::Null, "00", "00"),
        (Datum::Int(0), "038000000000000000", "0800"),
        (Datum::Int(-1), "037fffffffffffffff", "0801"),
        (Datum::Int(63), "03800000000000003f", "087e"),
        (Datum::Int(64), "038000000000000040", "088001"),
        (Datum::Int(-65), "037fffffffffffffbf", "088101"),
        (Datum::Int(1 << 40), "038000010000000000", "08808080808040"),
        (Datum::Int(i64::MIN), "030000000000000000", "08ffffffffffffffffff01"),
        (Datum::Int(i64::MAX), "03ffffffffffffffff", "08feffffffffffffffff01"),
        (Datum::Uint(0), "040000000000000000", "0900"),
        (Datum::Uint(127), "04000000000000007f", "097f"),
        (Datum::Uint(128), "040000000000000080", "098001"),
        (Datum::Uint(u64::MAX), "04ffffffffffffffff", "09ffffffffffffffffff01"),
        (Datum::Real(0.0), "058000000000000000", "058000000000000000"),
        (Datum::Real(-0.0), "058000000000000000", "058000000000000000"),
        (Datum::Real(1.5), "05bff8000000000000", "05bff8000000000000"),
        (Datum::Real(-1.5), "054007ffffffffffff", "054007ffffffffffff"),
        (Datum::Real(f64::INFINITY), "05fff0000000000000", "05fff0000000000000"),
        (Datum::Real(f64::NEG_INFINITY), "05000fffffffffffff", "05000fffffffffffff"),
        (bytes(""), "010000000000000000f7", "0200"),
        (bytes("abc"), "016162630000000000fa", "0206616263"),
        (bytes("12345678"), "013132333435363738ff0000000000000000f7", "02103132333435363738"),
        (bytes("123456789"), "013132333435363738ff3900000000000000f8", "0212313233343536373839"),
    ];

    for (value, key_bytes, value_bytes) in cases {
        assert_eq!(encode_key(&value), hex(key_bytes), "key encoding of {value:?}");
        assert_eq!(encode_value(&value), hex(value_bytes), "value encoding of {value:?}");
        for encoded in [hex(key_bytes), hex(value_bytes)] {
            assert_eq!(Datum::read(&mut &encoded[..]), Ok(value.clone()));
        }
    }
}

#[test]
fn corrupt_datums_are_rejected_without_consuming_input() {
    let cases = [
        ("", DecodeError::Truncated),
        ("08", DecodeError::Truncated),
        ("09ff", DecodeError::Truncated),
        ("03000000", DecodeError::Truncated),
        // Two byte strings that are shorter than their declared lengths of 3 and `i64::MAX`.
        ("020661", DecodeError::Truncated),
        ("02feffffffffffffffff01", DecodeError::Truncated),
    ];
    for (encoded, error) in cases {
        let encoded = hex(encoded);
        let mut input = &encoded[..];
        assert_eq!(Datum::read(&mut input), Err(error));
        assert_eq!(datum::take_encoded(&mut input), Err(error));
        assert_eq!(input, encoded);
    }

    for invalid in [
        "06",                     // the decimal flag
        "fa",                     // the max-value flag used in range bounds
        "0201",                   // a length of -1
        "09ffffffffffffffffff02", // 65 bits
        "09ffffffffffffffffffff01",
        "016100000000000000ff", // a continuation marker with no following group
        "016100000000000001f8", // non-zero padding in the last group
    ] {
        let encoded = hex(invalid);
        let read = Datum::read(&mut &encoded[..]);
        assert!(matches!(read, Err(DecodeError::Invalid(_))), "{invalid}: {read:?}");
        assert!(datum::take_encoded(&mut &encoded[..]).is_err());
    }
}

fn any_datum() -> impl Strategy<Value = Datum<'static>> {
    let int = prop_oneof![any::<i64>(), -200..200_i64, Just(i64::MIN), Just(i64::MAX)];
    let uint = prop_oneof![any::<u64>(), 0..300_u64, Just(u64::MAX)];
    let real = prop_oneof![any::<f64>(), (-9..9_i32).prop_map(|value| f64::from(value) / 2.0)];
    // Favour a few byte values, so that strings share prefixes and resemble the padding of 8-byte
    // groups.
    let byte = prop_oneof![Just(0), Just(1), Just(0xff), any::<u8>()];
    prop_oneof![
        1 => Just(Datum::Null),
        4 => int.prop_map(Datum::Int),
        4 => uint.prop_map(Datum::Uint),
        4 => real.prop_map(|value| Datum::Real(value + 0.0)),
        4 => prop::collection::vec(byte, 0..20).prop_map(|value| Datum::Bytes(value.into())),
    ]
}

/// Compares two values of the same column, with NULL first. Returns `None` if their types differ.
fn compare(a: &Datum<'_>, b: &Datum<'_>) -> Option<Ordering> {
    match (a, b) {
        (Datum::Null, Datum::Null) => Some(Ordering::Equal),
        (Datum::Null, _) => Some(Ordering::Less),
        (_, Datum::Null) => Some(Ordering::Greater),
        (Datum::Int(a), Datum::Int(b)) => Some(a.cmp(b)),
        (Datum::Uint(a), Datum::Uint(b)) => Some(a.cmp(b)),
        (Datum::Real(a), Datum::Real(b)) => a.partial_cmp(b),
        (Datum::Bytes(a), Datum::Bytes(b)) => Some(a.cmp(b)),
        _ => None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn datums_round_trip(datums in prop::collection::vec(any_datum(), 0..8)) {
        for write in [Datum::write_key, Datum::write_value] {
            let mut encoded = Vec::new();
            for datum in &datums {
                write(datum, &mut encoded);
            }
            let mut input = &encoded[..];
            let mut skipped = &encoded[..];
            for datum in &datums {
                prop_assert_eq!(&Datum::read(&mut input).unwrap(), datum);
                let mut expected = Vec::new();
                write(datum, &mut expected);
                prop_assert_eq!(datum::take_encoded(&mut skipped).unwrap(), expected);
            }
            prop_assert!(input.is_empty() && skipped.is_empty());
        }
    }

    #[test]
    fn key_order_matches_value_order(
        a in any_datum(), b in any_datum(), next_a in any_datum(), next_b in any_datum(),
    ) {
        let (key_a, key_b) = (
            key::index_key(1, 2, &[a.clone(), next_a.clone()], None),
            key::index_key(1, 2, &[b.clone(), next_b.clone()], None),
        );
        let order = match compare(&a, &b) {
            Some(Ordering::Equal) => compare(&next_a, &next_b),
            order => order,
        };
        if let Some(order) = order {
            prop_assert_eq!(key_a.cmp(&key_b), order);
        }
    }

    #[test]
    fn rows_round_trip(cells in prop::collection::btree_map(
        prop_oneof![1..9_u32, 1..400_u32, any::<u32>()], any_datum(), 0..12,
    )) {
        let mut writer = RowWriter::new();
        for (&id, cell) in &cells {
            match cell {
                Datum::Null => writer.null(id),
                Datum::Int(value) => writer.int(id, *value),
                Datum::Uint(value) => writer.uint(id, *value),
                Datum::Real(value) => writer.real(id, *value),
                Datum::Bytes(value) => writer.bytes(id, value),
                Datum::Decimal(raw) | Datum::Json(raw) | Datum::Vector(raw) => writer.bytes(id, raw),
            };
        }
        let value = writer.finish();
        let row = Row::parse(&value).unwrap();
        let mut hint = 0;
        for (&id, expected) in &cells {
            let cell = row.cell(id.into()).unwrap();
            prop_assert_eq!(&row.cell_with_hint(id.into(), &mut hint).unwrap(), &cell);
            let read = match (cell, expected) {
                (Cell::Null, _) => Datum::Null,
                (Cell::Raw(raw), Datum::Int(_)) => Datum::Int(row::int(raw).unwrap()),
                (Cell::Raw(raw), Datum::Uint(_)) => Datum::Uint(row::uint(raw).unwrap()),
                (Cell::Raw(raw), Datum::Real(_)) => Datum::Real(row::real(raw).unwrap()),
                (Cell::Raw(raw), _) => Datum::Bytes(raw.into()),
                (other, _) => panic!("{other:?}"),
            };
            prop_assert_eq!(&read, expected);
            let after = i64::from(id) + 1;
            if !cells.contains_key(&(id.wrapping_add(1))) {
                prop_assert_eq!(row.cell_with_hint(after, &mut hint), Ok(Cell::Missing));
            }
        }
    }
}

#[test]
fn row_encoding_matches_tinysql() {
    let mut small = RowWriter::new();
    small
        .int(2, 5)
        .null(3)
        .bytes(4, b"text")
        .uint(5, 255)
        .null(6)
        .real(7, 1.5)
        .int(8, 1 << 40)
        .int(9, -300);
    let mut large = RowWriter::new();
    large.uint(1, 70_000).null(2).int(300, -1);

    for (writer, expected) in [
        (
            small,
            "80000600020002040507080903060100050006000e00160018000574657874ffbff80000000000000000000000010000d4fe",
        ),
        (large, "800102000100010000002c01000002000000040000000500000070110100ff"),
    ] {
        assert_eq!(writer.finish(), hex(expected));
    }

    // An end offset above 65,535 forces the large format, even though the column IDs are small.
    let mut long = RowWriter::new();
    long.bytes(1, &[0; 65_536]).int(2, 1);
    let long = long.finish();
    assert!(long.starts_with(&hex("80010200000001000000020000000000010001000100")));
    assert_eq!(Row::parse(&long).unwrap().cell(2), Ok(Cell::Raw(&[1])));
}

#[test]
fn cell_lookup_is_correct_with_stale_hint() {
    let mut rows = [RowWriter::new(), RowWriter::new(), RowWriter::new()];
    rows[0].int(1, 1).int(2, 2).int(7, 7);
    rows[1].null(1).null(2).int(7, 7);
    rows[2].int(7, 7);
    let values = rows.map(|row| row.finish());
    for id in [1, 2, 7] {
        let mut hint = usize::MAX;
        for value in values.iter().chain(values.iter().rev()) {
            let row = Row::parse(value).unwrap();
            assert_eq!(row.cell_with_hint(id, &mut hint), row.cell(id));
        }
    }
}

#[test]
fn v1_rows_are_decoded() {
    let mut value = Vec::new();
    for datum in
        [Datum::Int(1), bytes("one"), Datum::Int(300), Datum::Null, Datum::Int(-2), Datum::Uint(3)]
    {
        datum.write_value(&mut value);
    }
    let row = Row::parse(&value).unwrap();
    assert_eq!(row.cell(1), Ok(Cell::Datum(bytes("one"))));
    assert_eq!(row.cell(300), Ok(Cell::Null));
    assert_eq!(row.cell(-2), Ok(Cell::Datum(Datum::Uint(3))));
    assert_eq!(row.cell(2), Ok(Cell::Missing));
    assert_eq!(Row::parse(&[0]).unwrap().cell(1), Ok(Cell::Missing));
}

#[test]
fn corrupt_rows_are_rejected() {
    assert_eq!(Row::parse(&[]).unwrap_err(), DecodeError::Truncated);
    let value = RowWriter::new().int(1, 1).bytes(2, b"two").finish();
    for len in 1..value.len() {
        let cell = Row::parse(&value[..len]).and_then(|row| row.cell(2));
        assert!(cell.is_err(), "truncated to {len} bytes: {cell:?}");
    }
    // The first value's end offset is greater than the second's.
    let row = hex("800002000000010209000100616263");
    assert!(Row::parse(&row).unwrap().cell(2).is_err());
    assert!(
        row::int(&[1, 2, 3]).is_err() && row::uint(&[]).is_err() && row::real(&[0; 4]).is_err()
    );
    // A v1 row whose column IDs are strings.
    assert!(Row::parse(&hex("02026102026100")).unwrap().cell(1).is_err());
}

#[test]
fn key_encoding_matches_tinysql() {
    let record = key::record_key(45, -7);
    assert_eq!(record, hex("74800000000000002d5f727ffffffffffffff9"));
    assert_eq!(key::record_handle(45, &record), Ok(-7));

    let values = [Datum::Int(3), bytes("x")];
    let entry = key::index_key(45, 2, &values, Some(8));
    assert_eq!(
        entry,
        hex(
            "74800000000000002d5f698000000000000002038000000000000003017800000000000000f8038000000000000008"
        )
    );
    let mut rest = key::index_values(45, 2, &entry).unwrap();
    for expected in values.into_iter().chain([Datum::Int(8)]) {
        assert_eq!(Datum::read(&mut rest), Ok(expected));
    }
    assert_eq!(rest, b"");

    for other in [&record[..18], &[&record[..], &[0]].concat(), &entry, b""] {
        assert!(key::record_handle(45, other).is_err());
    }
    assert!(key::record_handle(46, &record).is_err());
    assert!(
        key::index_values(45, 3, &entry).is_err() && key::index_values(45, 2, &record).is_err()
    );
}

#[test]
fn only_unique_index_values_hold_a_handle() {
    assert_eq!(key::index_value_handle(&[0xff; 8]), Some(-1));
    assert_eq!(key::index_value_handle(&[0, 0, 0, 0, 0, 0, 1, 2]), Some(258));
    assert_eq!(key::index_value_handle(b"0"), None);
}
