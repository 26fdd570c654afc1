//! Seeded comparisons of decimals with `bigdecimal`, and round trips.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bigdecimal::{BigDecimal, RoundingMode};
use mysql_types::{Decimal, Outcome, Rounding};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::{seeded, written};

/// Generates decimals with many runs of zeros and nines, which exercise carries.
fn decimals(integer_max: usize, scale_max: usize) -> impl Strategy<Value = Decimal> {
    let digits = |max| {
        let alphabets: Vec<&[u8]> = vec![b"0123456789", b"0123456789", b"9", b"0", b"0009", b"05"];
        (select(alphabets), vec(any::<u8>(), 0..=max)).prop_map(|(alphabet, picks)| {
            let digit = |pick| char::from(alphabet[usize::from(pick) % alphabet.len()]);
            picks.into_iter().map(digit).collect::<String>()
        })
    };
    (select(vec!["", "-"]), digits(integer_max), digits(scale_max)).prop_map(
        |(sign, integer, fraction)| {
            let integer = if integer.is_empty() && fraction.is_empty() { "0" } else { &integer };
            Decimal::parse(format!("{sign}{integer}.{fraction}").as_bytes()).unwrap().value()
        },
    )
}

fn any_decimal() -> impl Strategy<Value = Decimal> {
    prop_oneof![decimals(13, 4), decimals(35, 30), decimals(81, 81), decimals(0, 81)]
}

fn big(value: Decimal) -> BigDecimal {
    value.to_string().parse().unwrap()
}

fn ten_to(exponent: i64) -> BigDecimal {
    BigDecimal::new(1.into(), -exponent)
}

fn round_trip(value: Decimal) -> Decimal {
    let mut bytes = written(|output| value.encode(output));
    assert_eq!(Decimal::encoded_len(&bytes), Ok(bytes.len()));
    bytes.push(0xaa);
    let mut input = &bytes[..];
    let decoded = Decimal::decode(&mut input).unwrap();
    assert_eq!(input, [0xaa]);
    decoded
}

proptest! {
    #![proptest_config(seeded(1500))]

    #[test]
    fn order_and_hash_follow_the_value(
        left in any_decimal(),
        right in any_decimal(),
        pad in 0..40,
    ) {
        prop_assert_eq!(left.cmp(&right), big(left).cmp(&big(right)));
        let key = |value: Decimal| written(|output| value.write_hash_key(output));
        prop_assert_eq!(key(left) == key(right), left == right);

        let padded = left.round(i32::from(left.scale()) + pad, Rounding::Truncate).value();
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        prop_assert_eq!(padded, left);
        prop_assert_eq!(key(padded), key(left));
        prop_assert_eq!(hasher.hash_one(padded), hasher.hash_one(left));
    }

    #[test]
    fn encodings_of_one_type_sort_like_their_values(
        left in decimals(35, 30),
        right in decimals(35, 30),
    ) {
        let key = |value: Decimal| written(|output| value.encode_as(65, 30, output).unwrap());
        prop_assert_eq!(key(left).cmp(&key(right)), left.cmp(&right));
        prop_assert_eq!(Decimal::decode(&mut &key(left)[..]), Ok(left));
    }

    #[test]
    fn sums_are_exact_unless_flagged(left in any_decimal(), right in any_decimal()) {
        let sum = (left + right, big(left) + big(right));
        let difference = (left - right, big(left) - big(right));
        for (outcome, exact) in [sum, difference] {
            match outcome {
                Outcome::Exact(sum) => {
                    prop_assert_eq!(
                        (big(sum), sum.scale()),
                        (exact, left.scale().max(right.scale()))
                    );
                }
                Outcome::Truncated(sum) => {
                    prop_assert!(
                        (big(sum) - exact).abs() < ten_to(-i64::from(sum.scale())).double()
                    );
                    prop_assert!(left.precision().max(right.precision()) >= 45);
                }
                Outcome::Overflow(_) => prop_assert!(ten_to(81) <= exact.abs()),
            }
        }
    }

    #[test]
    fn products_that_fit_are_exact(left in decimals(22, 18), right in decimals(22, 18)) {
        let product = (left * right).exact().unwrap();
        prop_assert_eq!(big(product), big(left) * big(right));
        prop_assert_eq!(product.scale(), left.scale() + right.scale());
        prop_assert_eq!(product.result_scale(), product.scale().min(30));
    }

    #[test]
    fn quotients_are_truncated_towards_zero(
        left in any_decimal(),
        right in any_decimal(),
        increment in 0..=30u8,
    ) {
        let (dividend, divisor) = (big(left).abs(), big(right).abs());
        match left.divide(right, increment) {
            None => prop_assert!(right.is_zero()),
            Some(Outcome::Overflow(_)) => prop_assert!(divisor * ten_to(81) <= dividend),
            Some(Outcome::Exact(quotient) | Outcome::Truncated(quotient)) => {
                let low = big(quotient).abs();
                let high = &low + ten_to(-i64::from(quotient.scale()));
                prop_assert!(low * &divisor <= dividend && dividend < high * &divisor);
                let is_negative = left.is_negative() != right.is_negative();
                prop_assert!(quotient.is_zero() || quotient.is_negative() == is_negative);
            }
        }
    }

    #[test]
    fn remainders_are_exact(left in any_decimal(), right in any_decimal()) {
        let expected = (!right.is_zero()).then(|| big(left) % big(right));
        prop_assert_eq!(left.modulo(right).map(|remainder| big(remainder.value())), expected);
    }

    #[test]
    fn every_rounding_mode_matches(value in decimals(40, 36), scale in -45..=36i32) {
        for (ours, theirs) in [
            (Rounding::HalfUp, RoundingMode::HalfUp),
            (Rounding::Truncate, RoundingMode::Down),
            (Rounding::Ceiling, RoundingMode::Ceiling),
            (Rounding::Floor, RoundingMode::Floor),
        ] {
            let rounded = value.round(scale, ours).exact().unwrap();
            prop_assert_eq!(big(rounded), big(value).with_scale_round(scale.into(), theirs));
            prop_assert_eq!(i32::from(rounded.scale()), scale.max(0));
        }
    }

    #[test]
    fn shifts_are_exact_unless_flagged(value in any_decimal(), exponent in -100..100i32) {
        let exact = big(value) * ten_to(exponent.into());
        match value.shift(exponent) {
            Outcome::Exact(shifted) => prop_assert_eq!(big(shifted), exact),
            Outcome::Truncated(shifted) => {
                prop_assert_ne!(&big(shifted), &exact);
                prop_assert_eq!(
                    big(shifted),
                    exact.with_scale_round(shifted.scale().into(), RoundingMode::HalfUp)
                );
            }
            Outcome::Overflow(_) => prop_assert!(ten_to(81) <= exact.abs()),
        }
    }

    #[test]
    fn results_of_any_size_round_trip(
        left in any_decimal(),
        right in any_decimal(),
        scale in -90..90i32,
    ) {
        let results = [
            Some(Outcome::Exact(left)),
            Some(left + right),
            Some(left * right),
            left.divide(right, scale as u8),
            left.modulo(right),
            Some(left.round(scale, Rounding::Ceiling)),
            Some(left.shift(scale)),
            Some(left.cast(right.precision(), right.scale())),
        ];
        for result in results.into_iter().flatten().map(Outcome::value) {
            prop_assert_eq!(round_trip(result).to_string(), result.to_string());
        }
    }

    #[test]
    fn floats_are_the_nearest(value in any_decimal(), float in -1e30..1e30, exponent in -60..0) {
        prop_assert_eq!(value.to_f64(), value.to_string().parse::<f64>().unwrap());
        let float = float * 10f64.powi(exponent);
        prop_assert_eq!(Decimal::from_f64(float).unwrap().exact().unwrap().to_f64(), float);
    }
}
