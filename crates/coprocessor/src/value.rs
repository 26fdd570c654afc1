//! Evaluation types, and the mapping from MySQL column types to them.

use std::rc::Rc;

use mysql_types::FieldFlags;
use mysql_types::collation::{Charset, Collation};

use crate::{Error, Result};

pub(crate) use mysql_types::FieldType as SqlType;

/// An evaluation type. It determines how a value is decoded, ordered and encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    /// A signed 64-bit integer.
    Int,
    /// An unsigned 64-bit integer or a BIT value. The bits are stored in an `i64`.
    Uint,
    /// A double-precision float.
    Real,
    /// A text or binary string.
    Bytes,
    Decimal,
    /// A DATE, DATETIME or TIMESTAMP.
    Time,
    /// A TIME.
    Duration,
    Json,
    /// A vector of single-precision floats.
    Vector,
    /// The position of an ENUM element, starting at 1. Position 0 is the invalid element.
    Enum,
    /// A bit mask of SET elements.
    Set,
}

/// The in-memory representation of a [`Type`]. Each function signature operates on one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Integers of either signedness, and the numbers of ENUM and SET values.
    Int,
    Real,
    Bytes,
    Decimal,
    Time,
    Duration,
    Json,
    Vector,
}

/// The full type of a column or an expression.
#[derive(Clone, Debug)]
pub(crate) struct FieldType {
    pub(crate) ty: Type,
    pub(crate) sql_type: SqlType,
    pub(crate) flags: FieldFlags,
    /// The maximum length or precision, or -1 if it is unspecified.
    pub(crate) flen: i32,
    /// The number of fractional digits, or -1 if it is unspecified.
    pub(crate) decimal: i32,
    /// The collation ID, as the plan gives it.
    pub(crate) collation_id: i32,
    /// The character set, if the plan names it.
    pub(crate) declared_charset: Option<Charset>,
    /// The names of the elements of an ENUM or SET.
    pub(crate) elements: Option<Rc<[Box<[u8]>]>>,
}

impl Type {
    /// Returns the evaluation type for a SQL type, or `None` if the type is unsupported.
    pub(crate) fn of_column(sql_type: SqlType, flags: FieldFlags) -> Option<Type> {
        Some(match sql_type {
            _ if sql_type.is_integer() || sql_type == SqlType::Year => {
                Kind::Int.with_signedness(flags.contains(FieldFlags::UNSIGNED))
            }
            _ if sql_type.is_float() => Type::Real,
            _ if sql_type.is_string() => Type::Bytes,
            _ if sql_type.time_kind().is_some() => Type::Time,
            SqlType::Bit => Type::Uint,
            SqlType::Decimal => Type::Decimal,
            SqlType::Duration => Type::Duration,
            SqlType::Json => Type::Json,
            SqlType::Vector => Type::Vector,
            SqlType::Enum => Type::Enum,
            SqlType::Set => Type::Set,
            _ => return None,
        })
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            Type::Int | Type::Uint | Type::Enum | Type::Set => Kind::Int,
            Type::Real => Kind::Real,
            Type::Bytes => Kind::Bytes,
            Type::Decimal => Kind::Decimal,
            Type::Time => Kind::Time,
            Type::Duration => Kind::Duration,
            Type::Json => Kind::Json,
            Type::Vector => Kind::Vector,
        }
    }

    /// Returns whether the type is of kind [`Kind::Int`] and its bits form an unsigned number.
    pub(crate) fn is_unsigned(self) -> bool {
        matches!(self, Type::Uint | Type::Enum | Type::Set)
    }

    /// Returns the widest SQL type that evaluates as this type.
    pub(crate) fn sql_type(self) -> SqlType {
        match self {
            Type::Int | Type::Uint => SqlType::BigInt,
            Type::Real => SqlType::Double,
            Type::Bytes => SqlType::Varchar,
            Type::Decimal => SqlType::Decimal,
            Type::Time => SqlType::DateTime,
            Type::Duration => SqlType::Duration,
            Type::Json => SqlType::Json,
            Type::Vector => SqlType::Vector,
            Type::Enum => SqlType::Enum,
            Type::Set => SqlType::Set,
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
            Kind::Decimal => Type::Decimal,
            Kind::Time => Type::Time,
            Kind::Duration => Type::Duration,
            Kind::Json => Type::Json,
            Kind::Vector => Type::Vector,
        }
    }
}

impl FieldType {
    /// Returns the field type of a value that has no declared type.
    pub(crate) fn of(ty: Type) -> FieldType {
        FieldType {
            ty,
            sql_type: ty.sql_type(),
            flags: if ty == Type::Uint { FieldFlags::UNSIGNED } else { FieldFlags::default() },
            flen: -1,
            decimal: -1,
            collation_id: 0,
            declared_charset: None,
            elements: None,
        }
    }

    /// Returns the collation that orders the values. Only strings have one other than binary.
    ///
    /// # Errors
    /// Returns `Unsupported` with the name of a collation that is not implemented.
    pub(crate) fn collation(&self) -> Result<Collation> {
        // TiDB declares the connection's collation even for a cast to BINARY.
        let is_text = self.ty == Type::Bytes && self.declared_charset != Some(Charset::Binary);
        if is_text { collation(self.collation_id) } else { Ok(Collation::Binary) }
    }

    /// Returns the character set. The collation of a function's result does not always imply it,
    /// because TiDB declares there the collation in which the function compares strings.
    pub(crate) fn charset(&self) -> Charset {
        self.declared_charset.unwrap_or_else(|| Charset::of_collation(self.collation_id))
    }

    /// Returns whether a key holds these values unchanged. The key of a collated string holds its
    /// sort key instead.
    pub(crate) fn is_verbatim_in_keys(&self) -> bool {
        matches!(self.collation(), Ok(Collation::Binary | Collation::Utf8Binary))
    }

    /// Returns whether TiDB stores restored data for a key column of this type. All bytewise
    /// collations are supported, so any other collation loses information in its sort keys.
    pub(crate) fn needs_restored_data(&self) -> bool {
        let is_varchar = matches!(self.sql_type, SqlType::Varchar | SqlType::VarString);
        self.collation().ok().is_none_or(|collation| collation.needs_restored_data(is_varchar))
    }

    /// Returns whether this is an ENUM, SET or BIT, whose values act as numbers and as strings.
    pub(crate) fn is_hybrid(&self) -> bool {
        matches!(self.ty, Type::Enum | Type::Set) || self.sql_type == SqlType::Bit
    }
}

/// Returns the collation with the given ID, or `Unsupported` with its name.
pub(crate) fn collation(id: i32) -> Result<Collation> {
    Collation::from_id(id).map_err(|collation| Error::Unsupported(collation.to_string()))
}

/// Returns the name of the MySQL type with the given code, for error messages.
pub(crate) fn name(code: i32) -> String {
    SqlType::from_code(code).map_or_else(|| format!("type {code}"), |known| format!("type {known}"))
}
