//! MySQL's type codes and column flags, as plans carry them.

use std::fmt;
use std::ops::BitOr;

use crate::TimeKind;

macro_rules! field_types {
    ($($variant:ident = $code:literal, $name:literal;)*) => {
        /// The type of a column or an expression. A binary string type and its text counterpart,
        /// such as BLOB and TEXT, share a code and differ in their collation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum FieldType {
            $(#[doc = concat!("`", $name, "`.")] $variant = $code,)*
        }

        impl FieldType {
            /// Returns the type that has this code in the MySQL protocol, if TiDB knows it.
            pub fn from_code(code: i32) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)*
                    _ => None,
                }
            }

            /// Returns the SQL name.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

field_types! {
    Unspecified = 0, "UNSPECIFIED";
    TinyInt = 1, "TINYINT";
    SmallInt = 2, "SMALLINT";
    Int = 3, "INT";
    Float = 4, "FLOAT";
    Double = 5, "DOUBLE";
    Null = 6, "NULL";
    Timestamp = 7, "TIMESTAMP";
    BigInt = 8, "BIGINT";
    MediumInt = 9, "MEDIUMINT";
    Date = 10, "DATE";
    Duration = 11, "TIME";
    DateTime = 12, "DATETIME";
    Year = 13, "YEAR";
    NewDate = 14, "NEWDATE";
    Varchar = 15, "VARCHAR";
    Bit = 16, "BIT";
    Vector = 225, "VECTOR";
    Json = 245, "JSON";
    Decimal = 246, "DECIMAL";
    Enum = 247, "ENUM";
    Set = 248, "SET";
    TinyBlob = 249, "TINYBLOB";
    MediumBlob = 250, "MEDIUMBLOB";
    LongBlob = 251, "LONGBLOB";
    Blob = 252, "BLOB";
    VarString = 253, "VAR_STRING";
    Char = 254, "CHAR";
    Geometry = 255, "GEOMETRY";
}

/// The flags of a column or an expression. Only those that affect evaluation have names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldFlags(pub u32);

impl FieldType {
    /// Returns the code in the MySQL protocol.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Returns whether this is TINYINT, SMALLINT, MEDIUMINT, INT or BIGINT.
    pub fn is_integer(self) -> bool {
        matches!(self, Self::TinyInt | Self::SmallInt | Self::MediumInt | Self::Int | Self::BigInt)
    }

    /// Returns whether this is FLOAT or DOUBLE.
    pub fn is_float(self) -> bool {
        matches!(self, Self::Float | Self::Double)
    }

    /// Returns whether values are stored as strings. ENUM and SET are stored as numbers.
    pub fn is_string(self) -> bool {
        matches!(self, Self::Char | Self::Varchar | Self::VarString) || self.is_blob()
    }

    /// Returns whether this is a BLOB or TEXT type of any size.
    pub fn is_blob(self) -> bool {
        matches!(self, Self::TinyBlob | Self::Blob | Self::MediumBlob | Self::LongBlob)
    }

    /// Returns the kind of [`Time`](crate::Time) that the type holds, if any.
    pub fn time_kind(self) -> Option<TimeKind> {
        match self {
            Self::Date | Self::NewDate => Some(TimeKind::Date),
            Self::DateTime => Some(TimeKind::DateTime),
            Self::Timestamp => Some(TimeKind::Timestamp),
            _ => None,
        }
    }
}

impl fmt::Display for FieldType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FieldFlags {
    /// The value is never NULL.
    pub const NOT_NULL: Self = Self(1);
    /// The column is part of the primary key.
    pub const PRIMARY_KEY: Self = Self(1 << 1);
    /// The number is unsigned.
    pub const UNSIGNED: Self = Self(1 << 5);
    /// The number is printed with leading zeros.
    pub const ZEROFILL: Self = Self(1 << 6);
    /// The value is binary rather than text.
    pub const BINARY: Self = Self(1 << 7);
    /// A cast to JSON parses the string instead of quoting it.
    pub const PARSE_TO_JSON: Self = Self(1 << 18);
    /// The integer is a boolean, which a cast to JSON turns into `true` or `false`.
    pub const BOOLEAN: Self = Self(1 << 19);
    /// The ENUM or SET evaluates to its number instead of its name.
    pub const ENUM_SET_AS_INT: Self = Self(1 << 21);
    /// The column is generated.
    pub const GENERATED: Self = Self(1 << 23);

    /// Returns whether all of `flags` are set.
    pub fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }
}

impl BitOr for FieldFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
