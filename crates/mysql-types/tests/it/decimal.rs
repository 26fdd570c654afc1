//! Boundary values of decimals, and the rules that are specific to MySQL.

use mysql_types::{Decimal, Outcome, Rounding};

use crate::{hex, written};

fn decimal(text: &str) -> Decimal {
    text.parse().unwrap()
}

fn nines(count: usize) -> String {
    "9".repeat(count)
}

/// Compares as text, because equality ignores the scale.
#[track_caller]
fn check(actual: Outcome<Decimal>, expected: Outcome<&str>) {
    assert_eq!(actual.map(|value| value.to_string()), expected.map(str::to_owned));
}

#[test]
fn stored_form_is_pinned() {
    for (text, precision, scale, bytes) in [
        ("0.00", 15, 2, "0f02 8000 00000000 00"),
        ("4096.25", 15, 2, "0f02 8000 00001000 19"),
        ("-4096.25", 15, 2, "0f02 7fff ffffefff e6"),
        ("0.00258", 5, 5, "0505 800102"),
        ("-1", 1, 0, "0100 7e"),
        ("7000000002.0000000035", 20, 10, "140a 87 00000002 00000003 05"),
    ] {
        let bytes = hex(bytes);
        assert_eq!(
            written(|output| decimal(text).encode_as(precision, scale, output).unwrap()),
            bytes
        );
        assert_eq!(Decimal::decode(&mut &bytes[..]).unwrap().to_string(), text);
    }
}

#[test]
fn encoding_rejects_a_type_that_loses_digits() {
    let mut output = Vec::new();
    for (precision, scale) in [(3, 2), (3, 0), (1, 2), (0, 0), (82, 0)] {
        assert!(decimal("12.50").encode_as(precision, scale, &mut output).is_err());
    }
    assert!(output.is_empty());
    decimal("12.50").encode_as(3, 1, &mut output).unwrap();
    assert_eq!(output, hex("0301 8c 05"));
}

#[test]
fn zero_has_no_sign() {
    let decoded = Decimal::decode(&mut &hex("0201 7f ff")[..]).unwrap();
    let rounded = decimal("-0.04").round(1, Rounding::HalfUp).value();
    for zero in [
        decoded,
        rounded,
        -decimal("0.0"),
        decimal("-0.0"),
        (decimal("-0.5") * Decimal::ZERO).value(),
    ] {
        assert_eq!(zero.to_string(), "0.0");
    }
}

#[test]
fn sums_cross_the_limits_of_i128() {
    let one = Decimal::from(1i64);
    let max = Decimal::from(i128::MAX);
    let min = Decimal::from(i128::MIN);
    check(max + one, Outcome::Exact("170141183460469231731687303715884105728"));
    check(min - one, Outcome::Exact("-170141183460469231731687303715884105729"));
    check(min.divide(-one, 0).unwrap(), Outcome::Exact("170141183460469231731687303715884105728"));
    assert_eq!(((max + one).value() - one).value(), max);
    assert_eq!(-min, (max + one).value());
    assert!(min < -max && -min > max);
}

#[test]
fn overflow_begins_beyond_81_digits() {
    let one = decimal("1");
    let max = decimal(&nines(81));
    check(decimal(&nines(65)) + one, Outcome::Exact(&format!("1{}", "0".repeat(65))));
    check(max + one, Outcome::Overflow(&nines(81)));
    check(-max - one, Outcome::Overflow(&format!("-{}", nines(81))));
    check(max.round(-1, Rounding::HalfUp), Outcome::Overflow(&nines(81)));
    check(max.divide(decimal("0.1"), 4).unwrap(), Outcome::Overflow(&nines(81)));
    check(
        decimal(&nines(41)) * -decimal(&nines(41)),
        Outcome::Overflow(&format!("-{}", nines(81))),
    );
    assert_eq!(max.checked_add(one), None);
}

#[test]
fn long_integer_part_displaces_fractional_groups() {
    let large = format!("1{}", "0".repeat(64));
    check(
        decimal(&large) - decimal("0.0000000009"),
        Outcome::Truncated(&format!("{large}.000000000")),
    );
    check(
        decimal(&large).round(10, Rounding::HalfUp),
        Outcome::Truncated(&format!("{large}.000000000")),
    );
    // The leading group of nines reserves another group for a carry.
    let sum = decimal(&nines(63)) + decimal("0.1234567891");
    check(sum, Outcome::Truncated(&format!("{}.123456789", nines(63))));
}

#[test]
fn product_depends_on_the_declared_length_of_its_operands() {
    let literal = decimal(&format!("1.{}1", "0".repeat(29)));
    let stored = written(|output| literal.encode_as(65, 30, output).unwrap());
    let column = Decimal::decode(&mut &stored[..]).unwrap();
    let shown = |product: Outcome<Decimal>| product.map(Decimal::to_result_scale);
    check(shown(literal * literal), Outcome::Exact(&format!("1.{}2", "0".repeat(29))));
    check(shown(column * column), Outcome::Truncated(&format!("1.{}1", "0".repeat(29))));
}

#[test]
fn quotient_holds_more_digits_than_it_shows() {
    for (dividend, divisor, increment, held, shown) in [
        ("2", "3", 4, "0.666666666", "0.6667"),
        ("2", "3", 10, "0.666666666666666666", "0.6666666667"),
        ("-2.0", "0.3", 4, "-6.666666666666666666", "-6.66667"),
        ("0.00", "7", 4, "0.000000", "0.000000"),
    ] {
        let quotient = decimal(dividend).divide(decimal(divisor), increment).unwrap();
        check(quotient, Outcome::Exact(held));
        assert_eq!(quotient.value().to_result_scale().to_string(), shown);
    }
    assert_eq!(decimal("2").divide(decimal("3"), 4).unwrap().value().to_f64(), 0.6667);
    assert_eq!(decimal("1").divide(decimal("0.0"), 4), None);
}

#[test]
fn remainder_has_the_sign_of_the_dividend() {
    check(decimal("-7.5").modulo(decimal("2.00")).unwrap(), Outcome::Exact("-1.50"));
    check(decimal("7.5").modulo(decimal("-2")).unwrap(), Outcome::Exact("1.5"));
    assert_eq!(decimal("7.5").modulo(Decimal::ZERO), None);
}

#[test]
fn cast_rounds_and_clamps() {
    check(decimal("1.5").cast(5, 2), Outcome::Exact("1.50"));
    check(decimal("-1.005").cast(5, 2), Outcome::Truncated("-1.01"));
    check(decimal("-999.995").cast(5, 2), Outcome::Overflow("-999.99"));
    check(decimal(&nines(66)).cast(255, 0), Outcome::Overflow(&nines(65)));
}

#[test]
fn extreme_scales_and_shifts_saturate() {
    check(decimal("5").round(i32::MIN, Rounding::HalfUp), Outcome::Exact("0"));
    check(decimal("5").round(i32::MIN, Rounding::Ceiling), Outcome::Overflow(&nines(81)));
    check(
        decimal("5").round(i32::MAX, Rounding::Floor),
        Outcome::Truncated(&format!("5.{}", "0".repeat(72))),
    );
    check(decimal("5").shift(i32::MAX), Outcome::Overflow(&nines(81)));
    check(decimal("5").shift(i32::MIN), Outcome::Truncated("0"));
    check(decimal("5").shift(-82), Outcome::Truncated(&format!("0.{}1", "0".repeat(80))));
    check(decimal("0.00").shift(i32::MAX), Outcome::Exact("0"));
    check(decimal("1.2500").shift(1), Outcome::Exact("12.5"));
}

#[test]
fn parser_takes_the_longest_numeric_prefix() {
    for (text, expected) in [
        (" +007.50 ", Outcome::Exact("7.50")),
        ("-.5", Outcome::Exact("-0.5")),
        ("5.", Outcome::Exact("5")),
        ("1.25E+1", Outcome::Exact("12.5")),
        ("3 apples", Outcome::Truncated("3")),
        ("3e", Outcome::Truncated("3")),
        ("3e-1x", Outcome::Truncated("0.3")),
        ("1e-99999999999999999999", Outcome::Truncated("0")),
        ("1e99999999999999999999", Outcome::Overflow(&nines(81))),
        (&nines(82), Outcome::Overflow(&nines(81))),
        (&format!("0.{}", nines(73)), Outcome::Truncated(&format!("0.{}", nines(72)))),
    ] {
        check(Decimal::parse(text.as_bytes()).unwrap(), expected);
    }

    for text in ["", " ", "-", ".", "e5", "--1"] {
        assert!(Decimal::parse(text.as_bytes()).is_err(), "{text:?}");
    }
    assert_eq!("3x".parse::<Decimal>().unwrap_err().to_string(), "incorrect DECIMAL value: '3x'");
}

#[test]
fn integer_conversions_saturate() {
    assert_eq!(Decimal::from(i64::MIN).to_i64(), Outcome::Exact(i64::MIN));
    assert_eq!(decimal("-9223372036854775808.9").to_i64(), Outcome::Truncated(i64::MIN));
    assert_eq!(decimal("-9223372036854775809").to_i64(), Outcome::Overflow(i64::MIN));
    assert_eq!(decimal("9223372036854775808").to_i64(), Outcome::Overflow(i64::MAX));
    assert_eq!(Decimal::from(u64::MAX).to_u64(), Outcome::Exact(u64::MAX));
    assert_eq!(decimal(&nines(81)).to_u64(), Outcome::Overflow(u64::MAX));
    assert_eq!(decimal("-0.1").to_u64(), Outcome::Overflow(0));
}

#[test]
fn floats_convert_through_their_shortest_text() {
    check(Decimal::from_f64(0.1).unwrap(), Outcome::Exact("0.1"));
    check(Decimal::from_f64(-0.0).unwrap(), Outcome::Exact("0"));
    // The texts that end in .2 and .3 are equally near. TiDB takes the even digit.
    check(Decimal::from_f64(2f64.powi(50) + 0.25).unwrap(), Outcome::Exact("1125899906842624.2"));
    check(Decimal::from_f64(f64::MAX).unwrap(), Outcome::Overflow(&nines(81)));
    check(Decimal::from_f64(f64::MIN_POSITIVE).unwrap(), Outcome::Truncated("0"));
    assert!(Decimal::from_f64(f64::NAN).is_err() && Decimal::from_f64(f64::INFINITY).is_err());
}
