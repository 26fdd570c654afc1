//! ENUM, SET and BIT. TiDB stores each as a number, and the column's type gives its string form.

use crate::{Error, Result};

/// Returns the name of an ENUM value. Elements are numbered from 1.
///
/// The number 0 has the empty name. MySQL stores it for invalid input outside strict mode.
pub fn enum_name<E: AsRef<[u8]>>(elements: &[E], number: u64) -> Result<&[u8]> {
    let Some(index) = number.checked_sub(1) else {
        return Ok(b"");
    };
    let element = usize::try_from(index).ok().and_then(|index| elements.get(index));
    element.map(E::as_ref).ok_or_else(|| Error::incorrect("ENUM", number))
}

/// Returns the members of a SET value, separated by commas. Bit `n` selects element `n`.
pub fn set_name<E: AsRef<[u8]>>(elements: &[E], number: u64) -> Result<Vec<u8>> {
    let mut name = Vec::new();
    let mut remaining = number;
    while remaining != 0 {
        let element = elements.get(remaining.trailing_zeros() as usize);
        name.extend(element.ok_or_else(|| Error::incorrect("SET", number))?.as_ref());
        remaining &= remaining - 1;
        if remaining != 0 {
            name.push(b',');
        }
    }
    Ok(name)
}

/// Returns a BIT(`width`) value as a big-endian string of `width / 8` bytes, rounded up.
///
/// If the width is unspecified (not positive), the string has no leading zero bytes but at least
/// one byte.
pub fn bit_bytes(value: u64, width: i32) -> Vec<u8> {
    let bits = match u32::try_from(width) {
        Ok(0) | Err(_) => (u64::BITS - value.leading_zeros()).max(1),
        Ok(width) => width.min(u64::BITS),
    };
    value.to_be_bytes()[8 - bits.div_ceil(8) as usize..].to_vec()
}
