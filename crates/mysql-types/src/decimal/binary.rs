//! The stored form of a decimal: a precision byte, a scale byte and MySQL's packed digits.
//!
//! The digits form groups of nine, counted outwards from the decimal point. Each group is a
//! big-endian integer in the fewest bytes that hold its digits. A negative value inverts all these
//! bytes. Every value then inverts its first bit. Encodings with the same precision and scale
//! therefore sort like their values.

use super::int::{Int, POWERS};
use super::{Decimal, GROUP_DIGITS, WORD_DIGITS_MAX, scale_max};
use crate::{Error, Result};

const HEADER_BYTES: usize = 2;
const SIGN_BIT: u8 = 0x80;

/// The largest number of digits that always fits an `i128`.
const SMALL_DIGITS_MAX: u32 = 38;

/// The packed length and the exclusive upper bound for each number of digits that fits a word.
static WORD_PARTS: [(usize, u64); WORD_DIGITS_MAX as usize + 1] = {
    let mut parts = [(0, 0); _];
    let mut digits = 0;
    while digits < parts.len() {
        parts[digits] = (packed_len(digits as u32), 10_u64.pow(digits as u32));
        digits += 1;
    }
    parts
};

/// A precision and a scale that fit in nine groups.
#[derive(Clone, Copy)]
struct Layout {
    integer_digits: u32,
    scale: u32,
}

impl Decimal {
    /// Returns the length of the decimal at the start of `input`, without checking its digits.
    #[inline]
    pub fn encoded_len(input: &[u8]) -> Result<usize> {
        Layout::read(input).map(|(_, packed)| HEADER_BYTES + packed.len())
    }

    /// Decodes the decimal at the start of `input`, and advances `input` past it.
    #[inline(always)]
    pub fn decode(input: &mut &[u8]) -> Result<Self> {
        match Self::decode_word(input) {
            Some(value) => Ok(value),
            None => Self::decode_large(input),
        }
    }

    /// Decodes a valid decimal whose packed digits fit a `u64`, and whose fraction is one group.
    #[inline(always)]
    pub fn decode_word(input: &mut &[u8]) -> Option<Self> {
        let (&[precision, scale], rest) = input.split_first_chunk()?;
        let integer_digits = precision.checked_sub(scale)?;
        let (integer_len, integer_limit) = *WORD_PARTS.get(usize::from(integer_digits))?;
        let (fraction_len, fraction_limit) =
            *WORD_PARTS.get(usize::from(scale)).filter(|_| u32::from(scale) <= GROUP_DIGITS)?;
        let len = integer_len + fraction_len;
        let (packed, rest) = rest.split_at_checked(len).filter(|_| (1..=8).contains(&len))?;

        // Two loads that may overlap are faster than a copy of a variable length.
        let stored = match packed.first_chunk().zip(packed.last_chunk()) {
            Some((first, last)) => {
                u64::from(u32::from_be_bytes(*first)) << (8 * (len - 4))
                    | u64::from(u32::from_be_bytes(*last))
            }
            None => packed.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)),
        };
        let is_negative = packed[0] & SIGN_BIT == 0;
        let sign_bit = 1 << (8 * len - 1);
        let bits = (if is_negative { !stored } else { stored }) & (sign_bit - 1);

        let base = POWERS[GROUP_DIGITS as usize] as u64;
        let fraction = bits & ((1 << (8 * fraction_len)) - 1);
        let groups = bits >> (8 * fraction_len);
        let low = u64::from(groups as u32);
        let integer = (groups >> 32) * base + low;
        if low >= base || integer >= integer_limit || fraction >= fraction_limit {
            return None;
        }

        *input = rest;
        let magnitude = (integer * fraction_limit + fraction) as i64;
        let value =
            Self::from_small((if is_negative { -magnitude } else { magnitude }).into(), scale);
        Some(Self { declared_digits: integer_digits, ..value })
    }

    fn decode_large(input: &mut &[u8]) -> Result<Self> {
        let (layout, packed) = Layout::read(input)?;
        let sign = if packed[0] & SIGN_BIT == 0 { -1 } else { 1 };
        let value = if layout.integer_digits + layout.scale <= SMALL_DIGITS_MAX {
            let magnitude = layout
                .fold(packed, 0, |sum, base, group| sum * i128::from(base) + i128::from(group))?;
            Self::from_small(sign * magnitude, layout.scale as u8)
        } else {
            layout.unpack_large(packed, sign)?
        };
        *input = &input[HEADER_BYTES + packed.len()..];
        Ok(Self { declared_digits: layout.integer_digits as u8, ..value })
    }

    /// Appends the value with its own precision and scale. No digit is lost.
    pub fn encode(&self, output: &mut Vec<u8>) {
        let scale = u32::from(self.scale);
        Layout { integer_digits: u32::from(self.precision()) - scale, scale }
            .write(self.coefficient(), output);
    }

    /// Appends the value as a DECIMAL(`precision`, `scale`) column stores it.
    ///
    /// Fails without writing if the type cannot hold the value exactly. See [`Self::cast`].
    pub fn encode_as(&self, precision: u8, scale: u8, output: &mut Vec<u8>) -> Result<()> {
        let layout = Layout::new(precision, scale)?;
        if layout.integer_digits < self.integer_digits()
            || (scale < self.scale && scale < self.normalized().scale)
        {
            return Err(Error::incorrect("DECIMAL", self));
        }
        layout.write(self.coefficient_at(scale.into()), output);
        Ok(())
    }

    /// Appends a key that is the same for two decimals exactly if they are equal. No key is a
    /// prefix of another.
    pub fn write_hash_key(&self, output: &mut Vec<u8>) {
        self.normalized().encode(output);
    }
}

impl Layout {
    #[inline]
    fn new(precision: u8, scale: u8) -> Result<Self> {
        let layout =
            Self { integer_digits: precision.saturating_sub(scale).into(), scale: scale.into() };
        let fits = scale_max(layout.integer_digits).is_some_and(|max| layout.scale <= max);
        if precision == 0 || precision < scale || !fits {
            return Err(corrupt("the precision or scale is out of range"));
        }
        Ok(layout)
    }

    /// Reads the header. Also returns the packed digits, which are never empty.
    #[inline]
    fn read(input: &[u8]) -> Result<(Self, &[u8])> {
        let [precision, scale, rest @ ..] = input else {
            return Err(corrupt("the header is incomplete"));
        };
        let layout = Self::new(*precision, *scale)?;
        let packed =
            rest.get(..layout.packed_len()).ok_or_else(|| corrupt("the digits are incomplete"))?;
        Ok((layout, packed))
    }

    #[inline]
    fn packed_len(self) -> usize {
        packed_len(self.integer_digits) + packed_len(self.scale)
    }

    fn unpack_large(self, packed: &[u8], sign: i128) -> Result<Decimal> {
        let append = |sum, base: u32, group: u32| {
            sum * Int::Small(base.into()) + Int::Small(sign * i128::from(group))
        };
        Ok(Decimal::from_parts(self.fold(packed, Int::ZERO, append)?, self.scale))
    }

    /// Returns the number of digits in each group, most significant first.
    fn group_digits(self) -> impl DoubleEndedIterator<Item = u32> {
        let full = self.integer_digits / GROUP_DIGITS + self.scale / GROUP_DIGITS;
        let partial =
            |digits: u32| Some(digits % GROUP_DIGITS).filter(|&rest| rest > 0).into_iter();
        partial(self.integer_digits)
            .chain((0..full).map(|_| GROUP_DIGITS))
            .chain(partial(self.scale))
    }

    /// Calls `append` with the base and the magnitude of each group, most significant first.
    #[inline]
    fn fold<T>(self, packed: &[u8], mut sum: T, append: impl Fn(T, u32, u32) -> T) -> Result<T> {
        // A negative number has all its bits inverted. The first group also carries the sign bit.
        let negation = if packed[0] & SIGN_BIT == 0 { u32::MAX } else { 0 };
        let mut mask = negation ^ u32::from(SIGN_BIT) << 24;
        let mut offset = 0;
        let mut remaining = self.integer_digits + self.scale;
        let mut digits = match self.integer_digits % GROUP_DIGITS {
            0 => remaining.min(GROUP_DIGITS),
            partial => partial,
        };

        while digits > 0 {
            let len = packed_len(digits);
            let word = match packed[offset..] {
                [a, b, c, d, ..] => [a, b, c, d],
                [a, b, c] => [a, b, c, 0],
                [a, b] => [a, b, 0, 0],
                _ => [packed[offset], 0, 0, 0],
            };
            let group = (u32::from_be_bytes(word) ^ mask) >> (8 * (4 - len));
            let base = POWERS[digits as usize] as u32;
            if group >= base {
                return Err(corrupt("a group of digits is out of range"));
            }
            sum = append(sum, base, group);

            mask = negation;
            offset += len;
            remaining -= digits;
            digits = remaining.min(GROUP_DIGITS);
        }
        Ok(sum)
    }

    /// Appends a coefficient that has this layout's scale and fits its precision.
    fn write(self, coefficient: Int, output: &mut Vec<u8>) {
        output.extend([(self.integer_digits + self.scale) as u8, self.scale as u8]);
        let start = output.len();
        output.resize(start + self.packed_len(), 0);
        let negation = if coefficient.is_negative() { u32::MAX } else { 0 };
        let mut rest = coefficient.abs();
        let mut end = output.len();
        for digits in self.group_digits().rev() {
            let group;
            (rest, group) = rest.div_rem(Int::power_of_ten(digits));
            let group = group.to_i128().expect("a group has at most nine digits") as u32;
            let len = packed_len(digits);
            output[end - len..end].copy_from_slice(&(group ^ negation).to_be_bytes()[4 - len..]);
            end -= len;
        }
        output[start] ^= SIGN_BIT;
    }
}

/// A full group takes four bytes. A partial group takes one byte for every two digits.
#[inline]
const fn packed_len(digits: u32) -> usize {
    (digits / GROUP_DIGITS * 4 + (digits % GROUP_DIGITS).div_ceil(2)) as usize
}

fn corrupt(reason: &'static str) -> Error {
    Error::corrupt("DECIMAL", reason)
}
