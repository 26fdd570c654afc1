//! Every decoder either rejects corrupt input or returns a value that is safe to use.

use mysql_types::{Decimal, Fsp, Json, Time, TimeKind, TimeZone, Vector};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::json::documents;
use crate::small_types::vector_bytes;
use crate::{seeded, written};

/// Overwrites a few bytes of a valid encoding and appends a few, or generates noise.
fn corrupted(valid: impl Strategy<Value = Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let byte = || prop_oneof![any::<u8>(), 0..20u8, Just(0xff)];
    let edited = (valid, vec((any::<Index>(), byte()), 1..4), vec(byte(), 0..8)).prop_map(
        |(mut bytes, edits, tail)| {
            for (index, byte) in edits {
                *index.get_mut(&mut bytes) = byte;
            }
            [bytes, tail].concat()
        },
    );
    prop_oneof![4 => edited, 1 => vec(byte(), 0..48)]
}

fn decimals() -> impl Strategy<Value = Vec<u8>> {
    (any::<i128>(), 0..127, -60..40).prop_map(|(coefficient, bits, exponent)| {
        written(|output| Decimal::from(coefficient >> bits).shift(exponent).value().encode(output))
    })
}

fn vectors() -> impl Strategy<Value = Vec<u8>> {
    vec(-1e9..1e9f32, 0..5).prop_map(|elements| vector_bytes(&elements))
}

/// Checks that a decoder consumes what it measures, and that a decoded value encodes again.
macro_rules! check_decoder {
    ($type:ident, $bytes:expr) => {{
        let mut input = &$bytes[..];
        let decoded = $type::decode(&mut input);
        if let Ok(value) = decoded {
            prop_assert_eq!($type::encoded_len(&$bytes), Ok($bytes.len() - input.len()));
            let encoded = written(|output| value.encode(output));
            let again = $type::decode(&mut &encoded[..]).unwrap();
            prop_assert_eq!(again, value);
            prop_assert_eq!(again.to_string(), value.to_string());
        } else {
            prop_assert_eq!(input, &$bytes[..]);
            prop_assert!($type::encoded_len(input).unwrap_or(0) <= input.len());
        }
        decoded
    }};
}

proptest! {
    #![proptest_config(seeded(4000))]

    #[test]
    fn corrupt_decimals_are_safe(bytes in corrupted(decimals())) {
        if let Ok(value) = check_decoder!(Decimal, bytes) {
            prop_assert!((value - value).value().is_zero());
            prop_assert!(!(value * value).value().is_negative());
        }
    }

    #[test]
    fn corrupt_json_is_safe(bytes in corrupted(documents())) {
        if let Ok(value) = check_decoder!(Json, bytes) {
            prop_assert!(value.sql_cmp(&value).is_eq());
            prop_assert!(written(|output| value.write_hash_key(output)).len() <= bytes.len());
        }
    }

    #[test]
    fn corrupt_vectors_are_safe(bytes in corrupted(vectors())) {
        if let Ok(value) = check_decoder!(Vector, bytes) {
            prop_assert!(value.iter().all(f32::is_finite));
        }
    }

    #[test]
    fn truncated_values_are_rejected(
        decimal in decimals(),
        json in documents(),
        vector in vectors(),
        end: Index,
    ) {
        prop_assert!(Decimal::decode(&mut &decimal[..end.index(decimal.len())]).is_err());
        prop_assert!(Json::decode(&mut &json[..end.index(json.len())]).is_err());
        prop_assert!(Vector::decode(&mut &vector[..end.index(vector.len())]).is_err());
    }

    #[test]
    fn arbitrary_text_parses_to_a_valid_decimal(
        text in corrupted(Just(b"-1234567890.0987654321e+12".to_vec())),
    ) {
        if let Ok(outcome) = Decimal::parse(&text) {
            let encoded = written(|output| outcome.value().encode(output));
            prop_assert_eq!(Decimal::decode(&mut &encoded[..]), Ok(outcome.value()));
        }
    }

    #[test]
    fn arbitrary_packed_times_are_safe(
        bits: u64,
        shift in 0..8u32,
        offset_s in -90_000..90_000i64,
    ) {
        let packed = bits >> shift & !(0xf << 20);
        if let Ok(time) = Time::from_packed(packed, TimeKind::Timestamp, Fsp::MAX) {
            prop_assert_eq!(Time::new(time.parts(), time.kind(), time.fsp()), Ok(time));
            prop_assert_eq!(time.to_string().len(), 26 + usize::from(time.parts().year > 9999));
            let zone = TimeZone::from_request("", offset_s).unwrap();
            if let Ok(local) = zone.to_local(time) {
                prop_assert_eq!(zone.to_utc(local), Ok(time));
            }
        }
    }
}
