//! The laws and the cost of searches, edits and merges. The coprocessor's golden file has examples.

use mysql_types::{Json, JsonBudget, JsonBuf, JsonError, JsonPath, JsonValue, JsonWrite};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::{documents, json};
use crate::{seeded, written};

/// The remaining work, and the limit on memory.
pub(super) struct Limits {
    units: usize,
    bytes: usize,
}

#[derive(Debug, PartialEq)]
pub(super) enum Failure {
    Time,
    Memory,
    Json(JsonError),
}

impl Limits {
    pub(super) fn none() -> Limits {
        Limits { units: usize::MAX, bytes: usize::MAX }
    }

    fn work(units: usize) -> Limits {
        Limits { units, ..Limits::none() }
    }

    fn memory(bytes: usize) -> Limits {
        Limits { bytes, ..Limits::none() }
    }
}

impl JsonBudget for Limits {
    type Error = Failure;

    fn work(&mut self, units: usize) -> Result<(), Failure> {
        self.units = self.units.checked_sub(units).ok_or(Failure::Time)?;
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Failure> {
        if bytes <= self.bytes { Ok(()) } else { Err(Failure::Memory) }
    }
}

impl From<JsonError> for Failure {
    fn from(error: JsonError) -> Failure {
        Failure::Json(error)
    }
}

fn parse(text: &str) -> JsonBuf {
    JsonBuf::parse(text.as_bytes()).unwrap()
}

fn path(text: &str) -> JsonPath {
    JsonPath::parse(text.as_bytes()).unwrap()
}

fn nested(depth: usize, inside: &str) -> JsonBuf {
    parse(&["{\"a\":".repeat(depth), inside.into(), "}".repeat(depth)].concat())
}

fn numbers(count: usize) -> JsonBuf {
    parse(&format!("{:?}", Vec::from_iter(0..count)))
}

/// Returns the stored form, and checks that it decodes.
fn checked(value: &JsonBuf) -> Vec<u8> {
    let bytes = written(|output| value.as_json().encode(output));
    assert_eq!(json(&bytes).size(), bytes.len());
    bytes
}

fn paths(legs: &'static [&'static str]) -> impl Strategy<Value = JsonPath> {
    vec(select(legs), 0..3).prop_map(|legs| path(&format!("${}", legs.concat())))
}

#[test]
fn repeated_descendant_legs_take_polynomial_work() {
    // There are more than 10^20 ways to match these legs.
    let path = path(&format!("${}", "**.a".repeat(30)));
    let found = nested(100, "1").as_json().extract(&[path], &mut Limits::work(1 << 20));
    assert_eq!(found.unwrap().unwrap().as_json().length(), 71);
}

#[test]
fn long_paths_do_not_overflow_the_stack() {
    let path = path(&format!("${}", "**[0][0 to 1]".repeat(20_000)));
    let found = parse("7").as_json().extract(&[path], &mut Limits::none());
    assert_eq!(format!("{:?}", found.unwrap().unwrap()), "[7]");
}

#[test]
fn search_without_matches_is_bounded() {
    let document = numbers(1000);
    let path = [path(&format!("${}.a", "**[0]".repeat(1000)))];
    let search = |mut limits| document.as_json().extract(&path, &mut limits).unwrap_err();
    assert_eq!(search(Limits::work(1 << 20)), Failure::Time);
    assert_eq!(search(Limits::memory(1 << 20)), Failure::Memory);
}

#[test]
fn inflating_operations_respect_the_memory_limit() {
    let document = nested(90, &format!("\"{}\"", "x".repeat(100_000)));
    let document = document.as_json();
    let limits = &mut Limits::memory(1 << 20);
    let copies = [document; 20];
    let end = path("$[99]");
    for result in [
        document.extract(&[path("$**.a")], limits).map(Option::unwrap),
        document.extract(&[&path("$"); 20], limits).map(Option::unwrap),
        document.write(JsonWrite::Set, &[(&end, document); 20], limits),
        JsonBuf::array(&copies, limits),
        JsonBuf::object(&[(&b"k"[..], document); 20], limits),
        JsonBuf::merge(&copies, limits),
    ] {
        assert_eq!(result.err(), Some(Failure::Memory));
    }
    assert!(JsonBuf::merge_patch(document, &copies, limits).is_ok(), "patches do not accumulate");
}

#[test]
fn quadratic_operations_respect_the_work_limit() {
    let list = numbers(2000);
    let limits = || Limits::work(1 << 20);
    assert_eq!(list.as_json().contains(list.as_json(), &mut limits()), Err(Failure::Time));
    let object = parse(r#"{"a": 1}"#);
    let first = path("$[0]");
    let writes = [(&first, Json::NULL); 2000];
    for result in [
        JsonBuf::merge(&[object.as_json(); 2000], &mut limits()),
        list.as_json().write(JsonWrite::Set, &writes, &mut limits()),
    ] {
        assert_eq!(result.err(), Some(Failure::Time));
    }
}

#[test]
fn results_have_a_bounded_depth() {
    let deepest = nested(100, "1");
    let limits = &mut Limits::none();
    let deepest = deepest.as_json();
    let root = path("$");

    for result in [
        JsonBuf::array(&[deepest], limits),
        JsonBuf::object(&[(&b"k"[..], deepest)], limits),
        deepest.write(JsonWrite::Set, &[(&path("$.b"), deepest)], limits),
        deepest.append(&root, Json::NULL, limits),
    ] {
        assert_eq!(result.err(), Some(Failure::Json(JsonError::TooDeep)));
    }

    // TiDB lets JSON_EXTRACT wrap any document. The limit of the format still applies.
    let mut document = deepest.to_buf();
    let paths = [root, path("$.none")];
    for _ in 100..199 {
        document = document.as_json().extract(&paths, limits).unwrap().unwrap();
    }
    checked(&document);
    let result = document.as_json().extract(&paths, limits);
    assert_eq!(result.err(), Some(Failure::Json(JsonError::TooDeep)));
}

proptest! {
    #![proptest_config(seeded(500))]

    #[test]
    fn definite_path_selects_what_a_search_finds(
        document in documents(),
        path in paths(&[".a", ".b", ".\"*\"", "[0]", "[1]", "[last]"]),
    ) {
        // Several paths always take the search, and return an array of their matches.
        let limits = &mut Limits::none();
        let document = json(&document);
        let missing = self::path("$.missing");
        let matches = document.extract(&[&path, &missing], limits).unwrap();
        let expected = matches.map(|matches| match matches.as_json().value() {
            JsonValue::Array(only) if only.len() == 1 => only.get(0).unwrap().to_buf(),
            _ => matches.clone(),
        });

        let found = document.extract(&[&path], limits).unwrap();
        prop_assert_eq!(found.as_ref().map(checked), expected.as_ref().map(checked));
    }

    #[test]
    fn set_either_inserts_or_replaces(
        document in documents(),
        value in documents(),
        path in paths(&[".a", ".b", "[0]", "[1]", "[last]"]),
    ) {
        let limits = &mut Limits::none();
        let document = json(&document);
        let value = json(&value);
        let [set, inserted, replaced] = [JsonWrite::Set, JsonWrite::Insert, JsonWrite::Replace]
            .map(|mode| checked(&document.write(mode, &[(&path, value)], limits).unwrap()));
        let (used, unused) = match document.extract(&[&path], limits).unwrap() {
            Some(old) => {
                let restored = document.write(JsonWrite::Set, &[(&path, old.as_json())], limits);
                prop_assert_eq!(checked(&restored.unwrap()), checked(&document.to_buf()));
                (replaced, inserted)
            }
            None => (inserted, replaced),
        };
        prop_assert_eq!(used, set);
        prop_assert_eq!(json(&unused), document);
    }

    #[test]
    fn added_member_can_be_read_and_removed(document in documents(), value in documents()) {
        let limits = &mut Limits::none();
        let value = json(&value);
        let members = [(&b"a"[..], json(&document)), (&b"z"[..], json(&document))];
        let object = JsonBuf::object(&members, limits).unwrap();
        let before = JsonBuf::array(&[value, object.as_json()], limits).unwrap();
        let path = path("$[last].new");
        let after = before.as_json().write(JsonWrite::Insert, &[(&path, value)], limits).unwrap();
        let read = after.as_json().extract(&[&path], limits).unwrap().unwrap();
        prop_assert_eq!(checked(&read), checked(&value.to_buf()));
        prop_assert!(value.is_member_of(after.as_json()));
        prop_assert_eq!(checked(&after.as_json().remove(&path, limits).unwrap()), checked(&before));
    }

    #[test]
    fn operations_on_corrupted_documents_return_valid_ones(
        mut bytes in documents(),
        (place, byte) in (any::<Index>(), 0..40u8),
        path in paths(&[".a", "[0]", "[last]", ".*", "[*]", "**.b", "[0 to 1]"]),
    ) {
        *place.get_mut(&mut bytes) = byte;
        let Ok(document) = Json::decode(&mut &bytes[..]) else { return Ok(()) };
        let limits = &mut Limits::none();
        for result in [
            document.extract(&[&path], limits).map(|found| found.unwrap_or_else(JsonBuf::null)),
            document.write(JsonWrite::Set, &[(&path, document)], limits),
            document.append(&path, document, limits),
            document.remove(&path, limits),
            JsonBuf::merge(&[document; 3], limits),
            JsonBuf::merge_patch(document, &[document], limits),
        ] {
            match result {
                Ok(value) => drop(checked(&value)),
                Err(error) => prop_assert!(
                    matches!(error, Failure::Json(JsonError::AmbiguousPath | JsonError::RootPath))
                ),
            }
        }
    }
}
