//! CONV, which converts a 64-bit integer between bases. A negative base means a signed number.

use mysql_types::FieldFlags;
use proto::tipb::ScalarFuncSig as Sig;

use crate::Result;
use crate::context::out_of_range;
use crate::expr::kernel::{CallSite, Kernel, kernel};

const DIGITS: &[u8; 36] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    (sig == Sig::Conv).then(|| kernel!(conv))
}

fn conv(site: &CallSite, text: &[u8], from: i64, to: i64) -> Result<Option<Vec<u8>>> {
    if ![from, to].iter().all(|base| (2..=36).contains(&base.unsigned_abs())) {
        return Ok(None);
    }
    // A literal such as 0x41 is a number in any base. Only its flag tells it from a string.
    let is_hex_literal = site.is_constant(0)
        && site.origins[0].field_type.sql_type.is_string()
        && site.origins[0].field_type.flags.contains(FieldFlags::UNSIGNED);
    let bits = if is_hex_literal {
        parse(&print(big_endian(text)?, from), from)?
    } else {
        parse(text, from)?
    };
    Ok(Some(print(bits, to)))
}

/// Reads the digits at the start of `text`, and returns the number in two's complement.
fn parse(text: &[u8], base: i64) -> Result<u64> {
    let radix = base.unsigned_abs() as u32;
    let text = text.utf8_chunks().next().map_or("", |chunk| chunk.valid()).trim_start();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let digits = digits.split(|c: char| !c.is_digit(radix)).next().unwrap_or_default();
    if digits.is_empty() {
        return Ok(0);
    }
    let magnitude =
        u64::from_str_radix(digits, radix).map_err(|_| out_of_range("BIGINT UNSIGNED", digits))?;
    let value = if text.starts_with('-') { -i128::from(magnitude) } else { magnitude.into() };
    Ok(if base < 0 { value.clamp(i64::MIN.into(), i64::MAX.into()) } else { value } as u64)
}

fn print(bits: u64, base: i64) -> Vec<u8> {
    let is_negative = base < 0 && (bits as i64) < 0;
    let mut rest = if is_negative { bits.wrapping_neg() } else { bits };
    let mut text = Vec::new();
    while rest != 0 || text.is_empty() {
        text.push(DIGITS[(rest % base.unsigned_abs()) as usize]);
        rest /= base.unsigned_abs();
    }
    text.extend(is_negative.then_some(b'-'));
    text.reverse();
    text
}

fn big_endian(bytes: &[u8]) -> Result<u64> {
    let append = |sum: u64, byte: &u8| Some(sum.checked_mul(256)? | u64::from(*byte));
    bytes.iter().try_fold(0, append).ok_or_else(|| {
        // The message quotes the number in binary. The limit keeps it short for a long literal.
        let significant = bytes.iter().skip_while(|byte| **byte == 0).take(64);
        let digits: String = significant.map(|byte| format!("{byte:08b}")).collect();
        out_of_range("BIGINT UNSIGNED", digits.trim_start_matches('0'))
    })
}
