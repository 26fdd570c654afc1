//! A zero-copy protobuf reader for plans.
//!
//! The generated protobuf types are unsuitable for two reasons. They limit nesting to 100 messages,
//! while `a = 1 OR a = 2 OR ...` nests one level deeper per condition. They also decode into a tree
//! that is many times larger than the encoded plan, and allocate that tree before the request's
//! memory budget can be checked.

use prost::encoding::{WireType, decode_key, decode_varint};

use crate::{Error, Result};

/// The unread fields of a protobuf message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'p>(&'p [u8]);

/// The value of a protobuf field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Field<'p> {
    /// A varint: an integer, a boolean or an enum value.
    Number(u64),
    /// Bytes, a string, a nested message or a fixed-width value.
    Bytes(&'p [u8]),
}

impl<'p> Fields<'p> {
    pub(crate) fn of(message: &'p [u8]) -> Fields<'p> {
        Fields(message)
    }

    /// Returns the tag and value of the next field, or `None` at the end of the message.
    pub(crate) fn next(&mut self) -> Result<Option<(u32, Field<'p>)>> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let (tag, wire_type) = decode_key(&mut self.0).map_err(invalid)?;
        let field = match wire_type {
            WireType::Varint => Field::Number(decode_varint(&mut self.0).map_err(invalid)?),
            WireType::LengthDelimited => {
                let len = decode_varint(&mut self.0).map_err(invalid)?;
                Field::Bytes(self.take(len)?)
            }
            WireType::ThirtyTwoBit => Field::Bytes(self.take(4)?),
            WireType::SixtyFourBit => Field::Bytes(self.take(8)?),
            WireType::StartGroup | WireType::EndGroup => {
                return Err(Error::Invalid(
                    "cannot decode plan: protobuf groups are not supported".into(),
                ));
            }
        };
        Ok(Some((tag, field)))
    }

    fn take(&mut self, len: u64) -> Result<&'p [u8]> {
        let taken = usize::try_from(len).ok().and_then(|len| self.0.split_at_checked(len));
        let (taken, rest) = taken
            .ok_or_else(|| Error::Invalid("cannot decode plan: message is truncated".into()))?;
        self.0 = rest;
        Ok(taken)
    }
}

impl<'p> Field<'p> {
    pub(crate) fn number(self) -> Result<u64> {
        match self {
            Field::Number(number) => Ok(number),
            Field::Bytes(_) => {
                Err(Error::Invalid("cannot decode plan: expected a varint field, got bytes".into()))
            }
        }
    }

    /// Returns the field as an `int32`, such as an enum value or a MySQL type code.
    pub(crate) fn int(self) -> Result<i32> {
        self.number().map(|number| number as i32)
    }

    /// Calls `f` for each element of a repeated varint field, whether or not the field is packed.
    pub(crate) fn each_number(self, mut f: impl FnMut(u64)) -> Result<()> {
        match self {
            Field::Number(number) => f(number),
            Field::Bytes(mut packed) => {
                while !packed.is_empty() {
                    f(decode_varint(&mut packed).map_err(invalid)?);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn flag(self) -> Result<bool> {
        self.number().map(|number| number != 0)
    }

    pub(crate) fn bytes(self) -> Result<&'p [u8]> {
        match self {
            Field::Bytes(bytes) => Ok(bytes),
            Field::Number(_) => Err(Error::Invalid(
                "cannot decode plan: expected a bytes field, got a varint".into(),
            )),
        }
    }
}

fn invalid(error: prost::DecodeError) -> Error {
    Error::Invalid(format!("cannot decode plan: {error}"))
}
