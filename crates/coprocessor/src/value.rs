//! Evaluation types, and the mapping from MySQL column types to them.

/// An evaluation type. Signed and unsigned integers are both stored as `i64`, and the type
/// determines how the bits are interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer.
    Uint,
    /// A double-precision float.
    Real,
    /// A byte string. Strings are compared bytewise, regardless of their collation.
    Bytes,
}

/// An evaluation type without signedness. Each function signature operates on one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Signed or unsigned integers.
    Int,
    /// Double-precision floats.
    Real,
    /// Byte strings.
    Bytes,
}

impl Type {
    /// Returns the evaluation type for a MySQL type code and column flags, or `None` if the type is
    /// unsupported.
    pub(crate) fn of_column(mysql: i32, flag: u32) -> Option<Type> {
        Some(match mysql {
            TINY | SHORT | LONG | LONG_LONG | INT24 | YEAR if !is_unsigned(flag) => Type::Int,
            TINY | SHORT | LONG | LONG_LONG | INT24 | YEAR | BIT => Type::Uint,
            FLOAT | DOUBLE => Type::Real,
            VARCHAR | TINY_BLOB..=STRING => Type::Bytes,
            _ => return None,
        })
    }

    /// Returns the type's kind, dropping signedness.
    pub(crate) fn kind(self) -> Kind {
        match self {
            Type::Int | Type::Uint => Kind::Int,
            Type::Real => Kind::Real,
            Type::Bytes => Kind::Bytes,
        }
    }
}

impl Kind {
    /// Returns the evaluation type for this kind. `is_unsigned` only affects integers.
    pub(crate) fn with_signedness(self, is_unsigned: bool) -> Type {
        match self {
            Kind::Int if is_unsigned => Type::Uint,
            Kind::Int => Type::Int,
            Kind::Real => Type::Real,
            Kind::Bytes => Type::Bytes,
        }
    }
}

/// Returns whether MySQL's `UNSIGNED` flag is set.
pub(crate) fn is_unsigned(flag: u32) -> bool {
    const UNSIGNED: u32 = 32;
    flag & UNSIGNED != 0
}

/// Returns the name of an unsupported MySQL type, for error messages.
pub(crate) fn name(mysql: i32) -> String {
    let name = match mysql {
        0 | 246 => "DECIMAL",
        7 => "TIMESTAMP",
        10 | 14 => "DATE",
        11 => "TIME",
        12 => "DATETIME",
        245 => "JSON",
        247 => "ENUM",
        248 => "SET",
        255 => "GEOMETRY",
        _ => return format!("type {mysql}"),
    };
    format!("type {name}")
}

// MySQL type codes.
const TINY: i32 = 1;
const SHORT: i32 = 2;
const LONG: i32 = 3;
const FLOAT: i32 = 4;
const DOUBLE: i32 = 5;
const LONG_LONG: i32 = 8;
const INT24: i32 = 9;
const YEAR: i32 = 13;
const VARCHAR: i32 = 15;
const BIT: i32 = 16;
/// The first of the four BLOB/TEXT type codes (249 to 252). They are followed by VARBINARY (253)
/// and CHAR (254), so all codes in `TINY_BLOB..=STRING` are byte strings.
const TINY_BLOB: i32 = 249;
const STRING: i32 = 254;
