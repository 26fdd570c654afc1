//! The parsers of JSON texts and paths, and the constructors of scalars.

use mysql_types::{Duration, Fsp, Json, JsonBuf, JsonError, JsonPath, Time, TimeKind, TimeParts};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::functions::Limits;
use super::{documents, json};
use crate::{hex, seeded, written};

const TEXT: &str =
    r#"{"a": [1, -2.5e+3, true, null], "\u00e9\n": {"": "\ud83d\ude00 é"}, "z": []}"#;
const PATH: &str = r#"$.a[1 to last-1]**."\u00e9\n".*[*][last][0]"#;

fn reprinted(text: impl AsRef<[u8]>) -> Result<String, JsonError> {
    JsonBuf::parse(text.as_ref()).map(|json| json.as_json().to_string())
}

fn stored(json: &JsonBuf) -> Vec<u8> {
    written(|output| json.as_json().encode(output))
}

fn nested(depth: usize, inside: &str) -> String {
    ["[".repeat(depth), inside.into(), "]".repeat(depth)].concat()
}

/// Generates copies of `text` in which a few places are overwritten, deleted or extended.
fn corrupted(text: &'static str) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![3 => select(text.as_bytes()), 1 => any::<u8>()];
    vec((any::<Index>(), 0..3usize, vec(byte, 0..3)), 1..4).prop_map(move |changes| {
        let mut text = text.as_bytes().to_vec();
        for (start, len, bytes) in changes {
            let start = start.index(text.len() + 1);
            text.splice(start..text.len().min(start + len), bytes);
        }
        text
    })
}

#[test]
fn numbers_take_the_first_type_that_fits() {
    for (text, name, printed) in [
        ("-0", "INTEGER", "0"),
        ("-9223372036854775808", "INTEGER", "-9223372036854775808"),
        ("9223372036854775808", "UNSIGNED INTEGER", "9223372036854775808"),
        ("18446744073709551616", "DOUBLE", "1.8446744073709552e19"),
        ("-9223372036854775809", "DOUBLE", "-9.223372036854776e18"),
        ("1E2", "DOUBLE", "100.0"),
        ("-0.0", "DOUBLE", "-0.0"),
        ("1e-999", "DOUBLE", "0.0"),
    ] {
        let json = JsonBuf::parse(text.as_bytes()).unwrap();
        assert_eq!((json.as_json().type_name(), &*json.as_json().to_string()), (name, printed));
    }
    assert_eq!(
        reprinted("[1e999]").unwrap_err().to_string(),
        "Invalid JSON text: strconv.ParseFloat: parsing \"1e999\": value out of range"
    );
}

#[test]
fn broken_characters_are_replaced() {
    assert_eq!(reprinted(r#""\ud800\u0041 \ud800\ud800\udc00""#).unwrap(), "\"�A �𐀀\"");
    assert_eq!(reprinted(b"\"\xf0\x9f\x98\\n\"").unwrap(), "\"���\\n\"");
}

#[test]
fn last_member_with_a_key_wins() {
    let text = r#"{"b": 1, "a": [1e999, {}], "\u0061": 2, "": 3}"#;
    assert_eq!(reprinted(text).unwrap(), r#"{"": 3, "a": 2, "b": 1}"#);
}

#[test]
fn texts_have_tidbs_limits() {
    assert_eq!(reprinted(""), Err(JsonError::EmptyText));
    assert_eq!(reprinted(" "), Err(JsonError::InvalidText));
    for text in [nested(100, "1"), nested(101, "")] {
        assert_eq!(reprinted(&text), Ok(text));
    }
    assert_eq!(reprinted(nested(101, "1")), Err(JsonError::TooDeep));
    assert_eq!(reprinted(nested(10_000, "")), Err(JsonError::TooDeep));
    assert_eq!(reprinted(nested(10_001, "")), Err(JsonError::InvalidText));
    let keyed = |len| reprinted(format!("{{\"{}\": 1}}", "k".repeat(len))).map(|text| text.len());
    assert_eq!([keyed(65_535), keyed(65_536)], [Ok(65_542), Err(JsonError::KeyTooLong)]);
}

#[test]
fn built_values_have_the_bytes_that_tidb_stores() {
    let parts = TimeParts { year: 2024, month: 2, day: 29, ..TimeParts::default() };
    let date = JsonBuf::from(Time::new(parts, TimeKind::Date, Fsp::MIN).unwrap());
    let list = JsonBuf::parse(br#"[1, true, "x", 2.5]"#).unwrap();
    let members = [(&b"k"[..], list.as_json()), (&b"d"[..], date.as_json())];
    let object = JsonBuf::object(&members, &mut Limits::none()).unwrap();
    assert_eq!(stored(&object), hex(super::STORED));
}

#[test]
fn scalars_keep_their_values() {
    let parts = TimeParts {
        year: 9999,
        month: 12,
        day: 31,
        hour: 23,
        minute: 58,
        second: 59,
        microsecond: 999_999,
    };
    let time = |kind| JsonBuf::from(Time::new(parts, kind, Fsp::MAX).unwrap());

    for (value, name, text) in [
        (JsonBuf::null(), "NULL", "null"),
        (false.into(), "BOOLEAN", "false"),
        (7u64.into(), "UNSIGNED INTEGER", "7"),
        (time(TimeKind::DateTime), "DATETIME", "9999-12-31 23:58:59.999999"),
        (time(TimeKind::Timestamp), "DATETIME", "9999-12-31 23:58:59.999999"),
        (Duration::from_nanos(-1_500_000_000, Fsp::new(1)).into(), "TIME", "-00:00:01.500000"),
        (JsonBuf::opaque(15, b"\xff"), "BLOB", "base64:type15:/w=="),
        (JsonBuf::opaque(16, b""), "BIT", "base64:type16:"),
        (JsonBuf::opaque(13, b""), "OPAQUE", "base64:type13:"),
        (JsonBuf::string(&[b'x'; 200]), "STRING", &"x".repeat(200)),
    ] {
        let bytes = stored(&value);
        assert_eq!(json(&bytes).type_name(), name);
        assert_eq!(json(&bytes).to_string().trim_matches('"'), text);
    }

    assert!(JsonBuf::double(f64::NAN).or(JsonBuf::double(f64::INFINITY)).is_none());
}

#[test]
fn string_values_are_unquoted_once_more() {
    let unquoted = |text: &str| {
        JsonBuf::string(text.as_bytes()).as_json().unquote().map(|bytes| bytes.into_owned())
    };
    assert_eq!(unquoted(r"a\n").unwrap(), br"a\n");
    assert_eq!(unquoted(r#""a\n\q""#).unwrap(), b"a\nq");
    assert_eq!(unquoted(r#""a\""#), Err(JsonError::UnclosedString));
    assert_eq!(unquoted(r#""\u12""#), Err(JsonError::InvalidUnicode("12".into())));
}

proptest! {
    #![proptest_config(seeded(2000))]

    #[test]
    fn corrupted_texts_agree_with_another_parser(text in corrupted(TEXT)) {
        let ours = JsonBuf::parse(&text);
        let is_malformed = matches!(ours, Err(JsonError::InvalidText));
        prop_assert_eq!(Json::is_valid_text(&text), !is_malformed);
        if let Ok(ours) = &ours {
            prop_assert_eq!(json(&stored(ours)).size(), ours.as_json().size());
        }
        match serde_json::from_slice::<serde_json::Value>(&text) {
            Ok(theirs) => {
                let theirs = JsonBuf::parse(theirs.to_string().as_bytes()).unwrap();
                prop_assert!(theirs.as_json().sql_cmp(&ours.unwrap().as_json()).is_eq());
            }
            // Only TiDB accepts broken characters, which it replaces.
            Err(_) => prop_assert!(reprinted(&text).ok().is_none_or(|ours| ours.contains('�'))),
        }
    }

    #[test]
    fn unquoting_corrupted_strings_never_grows_them(text in corrupted(r#""\ud83d\ude00\u00e9\\\"""#)) {
        let value = JsonBuf::string(&text);
        let results = [Json::unquote_text(&text), value.as_json().unquote()];
        for unquoted in results.into_iter().flatten() {
            prop_assert!(unquoted.len() <= text.len());
        }
    }

    #[test]
    fn corrupted_paths_are_rejected_or_usable(text in corrupted(PATH)) {
        match JsonPath::parse(&text) {
            Ok(path) => {
                let document = JsonBuf::parse(TEXT.as_bytes()).unwrap();
                let found = document.as_json().extract(&[path], &mut Limits::none());
                prop_assert!(found.is_ok());
            }
            Err(JsonError::InvalidPath(position)) => prop_assert!(position <= text.len() + 1),
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
}

proptest! {
    #![proptest_config(seeded(200))]

    #[test]
    fn printing_and_parsing_reach_a_fixed_point(bytes in documents()) {
        let text = reprinted(json(&bytes).to_string()).unwrap();
        prop_assert_eq!(reprinted(&text), Ok(text));
    }
}
