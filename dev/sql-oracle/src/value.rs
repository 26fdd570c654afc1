//! Oracle values and their TinySQL datum encoding. This module deliberately shares no code with the
//! crate under test, because a bug in shared code would go undetected.

use std::cmp::Ordering;

/// A SQL value. Integers hold their numeric value, regardless of the column's width and signedness.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Null,
    Int(i128),
    Real(f64),
    Text(Vec<u8>),
}

/// The type of a column's or expression's non-NULL values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Int,
    Uint,
    Real,
    Text,
}

/// MySQL's `UNSIGNED` column flag.
pub const UNSIGNED: u32 = 32;
/// MySQL type code for YEAR.
pub const YEAR: i32 = 13;
/// MySQL type code for BIT. TinySQL never pushes down expressions of this type.
pub const BIT: i32 = 16;

impl Kind {
    /// Returns the kind for a MySQL type code and flags, or `None` if TinySQL does not support the
    /// type.
    pub fn of(tp: i32, flag: u32) -> Option<Kind> {
        match tp {
            1 | 2 | 3 | 8 | 9 | YEAR if flag & UNSIGNED != 0 => Some(Kind::Uint),
            1 | 2 | 3 | 8 | 9 | YEAR => Some(Kind::Int),
            4 | 5 => Some(Kind::Real),
            BIT => Some(Kind::Uint),
            15 | 249..=254 => Some(Kind::Text),
            _ => None,
        }
    }

    /// Returns whether `int` is in range for this kind.
    pub fn can_hold(self, int: i128) -> bool {
        match self {
            Kind::Int => i64::try_from(int).is_ok(),
            Kind::Uint => u64::try_from(int).is_ok(),
            Kind::Real | Kind::Text => false,
        }
    }
}

impl Value {
    pub fn text(text: &str) -> Value {
        Value::Text(text.as_bytes().to_vec())
    }

    /// Compares values as MySQL does, with NULL first and strings compared bytewise.
    pub fn order(&self, other: &Value) -> Ordering {
        match (self, other) {
            (Value::Int(a), Value::Int(b)) => a.cmp(b),
            (Value::Real(a), Value::Real(b)) => {
                a.partial_cmp(b).expect("test values must not be NaN")
            }
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            _ => (*self != Value::Null).cmp(&(*other != Value::Null)),
        }
    }

    /// Appends a canonical encoding. Two values have the same encoding if and only if they are
    /// equal.
    pub fn identify(&self, out: &mut Vec<u8>) {
        match self {
            Value::Null => out.push(0),
            Value::Int(int) => {
                out.push(1);
                out.extend(int.to_be_bytes());
            }
            Value::Real(real) => {
                out.push(2);
                out.extend(comparable(*real).to_be_bytes());
            }
            Value::Text(text) => {
                out.push(3);
                out.extend((text.len() as u64).to_be_bytes());
                out.extend(text);
            }
        }
    }

    /// Appends the memcomparable encoding used in keys.
    pub fn write_key(&self, kind: Kind, out: &mut Vec<u8>) {
        match self {
            Value::Null => out.push(0),
            Value::Text(text) => {
                out.push(1);
                let mut rest = &text[..];
                while rest.len() >= 8 {
                    out.extend(&rest[..8]);
                    out.push(255);
                    rest = &rest[8..];
                }
                out.extend(rest);
                out.extend(vec![0; 8 - rest.len()]);
                out.push(247 + rest.len() as u8);
            }
            Value::Int(int) if kind == Kind::Uint => {
                out.push(4);
                out.extend((*int as u64).to_be_bytes());
            }
            Value::Int(int) => {
                out.push(3);
                out.extend(flipped(*int as i64));
            }
            Value::Real(real) => {
                out.push(5);
                out.extend(comparable(*real).to_be_bytes());
            }
        }
    }

    /// Appends the compact encoding used in responses, default values and v1 rows.
    pub fn write_value(&self, kind: Kind, out: &mut Vec<u8>) {
        match self {
            Value::Text(text) => {
                out.push(2);
                write_varint(text.len() as i64, out);
                out.extend(text);
            }
            Value::Int(int) if kind == Kind::Uint => {
                out.push(9);
                write_uvarint(*int as u64, out);
            }
            Value::Int(int) => {
                out.push(8);
                write_varint(*int as i64, out);
            }
            Value::Null | Value::Real(_) => self.write_key(kind, out),
        }
    }

    /// Decodes one datum in either encoding and advances `bytes` past it.
    pub fn read(bytes: &mut &[u8]) -> Result<Value, String> {
        Ok(match take::<1>(bytes)?[0] {
            0 => Value::Null,
            1 => {
                let mut text = Vec::new();
                loop {
                    let group = take::<9>(bytes)?;
                    let used =
                        usize::from(group[8].checked_sub(247).ok_or("invalid group marker")?);
                    text.extend(&group[..used.min(8)]);
                    if used < 8 {
                        break Value::Text(text);
                    }
                }
            }
            2 => {
                let len = usize::try_from(unzigzag(read_uvarint(bytes)?))
                    .map_err(|_| "negative string length")?;
                let (text, rest) = bytes.split_at_checked(len).ok_or("truncated string")?;
                *bytes = rest;
                Value::Text(text.to_vec())
            }
            3 => Value::Int((i64::from_be_bytes(take(bytes)?) ^ i64::MIN).into()),
            4 => Value::Int(u64::from_be_bytes(take(bytes)?).into()),
            5 => Value::Real(from_comparable(u64::from_be_bytes(take(bytes)?))),
            8 => Value::Int(unzigzag(read_uvarint(bytes)?).into()),
            9 => Value::Int(read_uvarint(bytes)?.into()),
            flag => return Err(format!("unknown datum flag {flag}")),
        })
    }
}

/// Returns the memcomparable encoding of a signed integer.
pub fn flipped(int: i64) -> [u8; 8] {
    (int ^ i64::MIN).to_be_bytes()
}

/// Maps a float to an integer with the same sort order. Positive and negative zero map to the same
/// integer.
pub fn comparable(real: f64) -> u64 {
    if real >= 0.0 { real.to_bits() | 1 << 63 } else { !real.to_bits() }
}

pub fn from_comparable(bits: u64) -> f64 {
    f64::from_bits(if bits >> 63 == 1 { bits & !(1 << 63) } else { !bits })
}

pub fn write_varint(int: i64, out: &mut Vec<u8>) {
    write_uvarint((int << 1 ^ int >> 63) as u64, out);
}

fn write_uvarint(mut int: u64, out: &mut Vec<u8>) {
    while int >= 128 {
        out.push(int as u8 | 128);
        int >>= 7;
    }
    out.push(int as u8);
}

fn unzigzag(int: u64) -> i64 {
    (int >> 1) as i64 ^ -((int & 1) as i64)
}

fn read_uvarint(bytes: &mut &[u8]) -> Result<u64, String> {
    let mut int = 0;
    for shift in (0..70).step_by(7) {
        let byte = take::<1>(bytes)?[0];
        int |= u128::from(byte & 127) << shift;
        if byte < 128 {
            return u64::try_from(int).map_err(|_| "varint overflows 64 bits".into());
        }
    }
    Err("unterminated varint".into())
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], String> {
    let (taken, rest) = bytes.split_first_chunk().ok_or("truncated datum")?;
    *bytes = rest;
    Ok(*taken)
}
