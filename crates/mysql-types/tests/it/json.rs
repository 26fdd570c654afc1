//! The order, grouping key, text form and limits of binary JSON.

mod functions;
mod parse;

use mysql_types::{Json, JsonValue};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;

use crate::{hex, seeded, written};

/// `{"d": DATE '2024-02-29', "k": [1, true, "x", 2.5]}`, as TiDB stored it.
const STORED: &str = "01 02000000 56000000 1e0000000100 1f0000000100 0e20000000 0328000000 646b
    0000000000baa01f 04000000 2e000000 091c000000 0401000000 0c24000000 0b26000000
    0100000000000000 0178 0000000000000440";

fn json(bytes: &[u8]) -> Json<'_> {
    Json::decode(&mut &*bytes).unwrap()
}

fn int(value: i64) -> Vec<u8> {
    [&[0x09][..], &value.to_le_bytes()].concat()
}

fn uint(value: u64) -> Vec<u8> {
    [&[0x0a][..], &value.to_le_bytes()].concat()
}

fn double(value: f64) -> Vec<u8> {
    [&[0x0b][..], &value.to_le_bytes()].concat()
}

fn string(value: &[u8]) -> Vec<u8> {
    [&[0x0c, value.len() as u8], value].concat()
}

fn array(elements: &[Vec<u8>]) -> Vec<u8> {
    container(0x03, &[], elements)
}

fn object(keys: &[&str], values: &[Vec<u8>]) -> Vec<u8> {
    container(0x01, keys, values)
}

fn container(code: u8, keys: &[&str], values: &[Vec<u8>]) -> Vec<u8> {
    let start = 8 + 6 * keys.len() + 5 * values.len();
    let mut entries = Vec::new();
    let mut data = Vec::<u8>::new();

    for key in keys {
        entries.extend(((start + data.len()) as u32).to_le_bytes());
        entries.extend((key.len() as u16).to_le_bytes());
        data.extend(key.as_bytes());
    }
    for value in values {
        entries.push(value[0]);
        if value[0] == 0x04 {
            entries.extend([value[1], 0, 0, 0]);
        } else {
            entries.extend(((start + data.len()) as u32).to_le_bytes());
            data.extend(&value[1..]);
        }
    }

    let header = [values.len() as u32, (start + data.len()) as u32].map(u32::to_le_bytes);
    [&[code], header.as_flattened(), &entries, &data].concat()
}

fn key(bytes: &[u8]) -> Vec<u8> {
    written(|output| json(bytes).write_hash_key(output))
}

/// Returns values of every type in ascending order.
fn ascending() -> Vec<Vec<u8>> {
    vec![
        hex("04 00"),
        double(-1e300),
        int(i64::MIN),
        double(-0.5),
        uint(0),
        double(0.5),
        int(i64::MAX),
        uint(u64::MAX),
        double(1e300),
        string(b""),
        string(b"B"),
        string(b"aa"),
        string(b"b"),
        object(&[], &[]),
        object(&["a"], &[int(9)]),
        object(&["b"], &[int(1)]),
        object(&["b"], &[int(2)]),
        object(&["a", "b"], &[int(0), int(0)]),
        array(&[]),
        array(&[int(1)]),
        array(&[int(1), hex("04 00")]),
        array(&[int(2)]),
        hex("04 02"),                        // false
        hex("04 01"),                        // true
        hex("0e 00000000003e3f1f"),          // DATE '1999-12-31'
        hex("0e 000000000044901f"),          // DATE '2020-01-02'
        hex("11 001b8b99b5d8ffff 06000000"), // TIME '-12:00:00.5'
        hex("11 00801e086b470100 06000000"), // TIME '100:00:00'
        hex("10 000000000044901f"),          // TIMESTAMP '2020-01-02 00:00:00'
        hex("0f 0087a5053144901f"),          // DATETIME '2020-01-02 03:04:05.678'
        hex("0d ff 01 ff"),                  // opaque GEOMETRY
        hex("0d 10 01 05"),                  // opaque BIT
        hex("0d fd 01 00"),                  // opaque VAR_STRING
        hex("0d 0f 02 00ff"),                // opaque VARCHAR
    ]
}

/// Generates valid documents of every type.
pub(crate) fn documents() -> impl Strategy<Value = Vec<u8>> {
    let close = vec![int(1), double(1.0), double(1.0 + 6e-9), double(1.0 + 12e-9)];
    prop_oneof![select(ascending()), select(close)].prop_recursive(3, 12, 3, |inner| {
        let members = btree_map(select(vec!["", "a", "ab"]), inner.clone(), 0..3);
        prop_oneof![
            vec(inner, 0..4).prop_map(|elements| array(&elements)),
            members.prop_map(|members| {
                let (keys, values): (Vec<_>, Vec<_>) = members.into_iter().unzip();
                object(&keys, &values)
            }),
        ]
    })
}

#[test]
fn stored_document_decodes_from_a_stream() {
    let stream = [hex(STORED), int(7)].concat();
    assert_eq!(Json::encoded_len(&stream), Ok(87));
    let mut input = &stream[..];
    let document = Json::decode(&mut input).unwrap().to_buf();
    assert_eq!(input, int(7));
    assert_eq!(document.as_json().to_string(), r#"{"d": "2024-02-29", "k": [1, true, "x", 2.5]}"#);
    assert_eq!(written(|output| document.as_json().encode(output)), hex(STORED));

    let JsonValue::Object(members) = document.as_json().value() else { panic!("not an object") };
    let JsonValue::Array(elements) = members.iter().last().unwrap().1.value() else {
        panic!("not an array")
    };
    assert_eq!((elements.get(3), elements.get(4)), (Some(json(&double(2.5))), None));
}

#[test]
fn values_sort_by_class_and_then_by_value() {
    let values = ascending();
    for (left_rank, left) in values.iter().enumerate() {
        for (right_rank, right) in values.iter().enumerate() {
            let left = json(left);
            let right = json(right);
            let expected = left_rank.cmp(&right_rank);
            assert_eq!(
                (left.cmp(&right), left.sql_cmp(&right)),
                (expected, expected),
                "{left} and {right}"
            );
        }
    }
}

#[test]
fn only_sql_comparison_tolerates_rounding() {
    for (low, high) in [(int(1), double(1.000000001)), (double(2f64.powi(53)), int((1 << 53) + 1))]
    {
        assert!(json(&low) < json(&high));
        assert!(json(&low).sql_cmp(&json(&high)).is_eq());
        assert_ne!(key(&low), key(&high));
    }
    assert!(json(&double(1.0)).sql_cmp(&json(&double(1.000000001))).is_lt());
}

#[test]
fn equal_numbers_share_a_hash_key() {
    assert_eq!([key(&int(3)), key(&uint(3))], [double(3.0), double(3.0)]);
    assert_eq!(key(&uint(1 << 63)), double(2f64.powi(63)));
    assert_eq!([key(&int(i64::MAX)), key(&uint(u64::MAX))], [int(i64::MAX), uint(u64::MAX)]);
    let expected = "01 02000000 0164 0e0000000000baa01f 016b 03 04000000
        0b000000000000f03f 0401 0c0178 0b0000000000000440";
    assert_eq!(key(&hex(STORED)), hex(expected));
}

#[test]
fn text_form_is_pinned() {
    for (bytes, text) in [
        (double(-0.0), "-0.0"),
        (double(1e14), "100000000000000.0"),
        (double(1e15), "1e15"),
        (double(1e-15), "0.000000000000001"),
        (double(-9.5e-16), "-9.5e-16"),
        (double(2f64.powi(49) + 0.25), "562949953421312.2"),
        (string("\u{1}\u{8}\n\"\\/<é\u{2028}".as_bytes()), r#""\u0001\b\n\"\\/<é\u2028""#),
        (string(b"a\xe2\x80b"), r#""a\ufffd\ufffdb""#),
        (hex("0d fd 02 00ff"), r#""base64:type253:AP8=""#),
        (hex("0f 0087a5053144901f"), r#""2020-01-02 03:04:05.678000""#),
        (hex("11 001b8b99b5d8ffff 01000000"), r#""-12:00:00.500000""#),
        (array(&[object(&[], &[]), hex("04 00")]), "[{}, null]"),
    ] {
        assert_eq!(json(&bytes).to_string(), text);
    }
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| (0..depth).fold(int(1), |inner, _| array(&[inner]));
    assert_eq!(json(&nested(200)).to_string().len(), 401);
    let error = Json::decode(&mut &nested(201)[..]).unwrap_err();
    assert_eq!(error.to_string(), "corrupt JSON value: the document is nested too deeply");
}

#[test]
fn members_cannot_share_bytes() {
    // Both elements of each array point to the same child, so the document has 2^64 leaves.
    let doubled = (0..64).fold(array(&[]), |inner, _| {
        let mut outer = array(&[inner, hex("04 00")]);
        outer.copy_within(9..14, 14);
        outer
    });
    let contains_itself = hex("03 01000000 0d000000 0300000000");
    for bytes in [doubled, contains_itself] {
        assert_eq!(
            Json::decode(&mut &bytes[..]).unwrap_err().to_string(),
            "corrupt JSON value: members overlap"
        );
    }
}

proptest! {
    #![proptest_config(seeded(200))]

    #[test]
    fn order_is_total_and_agrees_with_hash_keys(mut values in vec(documents(), 12)) {
        values.sort_by(|left, right| json(left).cmp(&json(right)));
        for (index, low) in values.iter().enumerate() {
            for high in &values[index..] {
                prop_assert!(json(low) <= json(high));
                prop_assert_eq!(json(low).cmp(&json(high)), json(high).cmp(&json(low)).reverse());
                prop_assert_eq!(json(low) == json(high), key(low) == key(high));
            }
        }
    }
}
