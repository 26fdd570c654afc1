//! Column families: three ordered maps that share snapshots and atomic write batches.

use std::fmt;

/// A column family for user data.
///
/// Raw commands can use any column family. Transactions store values in `Default`, locks in `Lock`
/// and commit records in `Write`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cf {
    /// User values. Raw commands use this column family unless they specify another.
    #[default]
    Default,
    /// Locks of open transactions.
    Lock,
    /// Commit records.
    Write,
}

impl Cf {
    /// All column families, ordered by their on-disk ID.
    pub const ALL: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];

    /// Returns the on-disk ID.
    pub fn to_byte(self) -> u8 {
        match self {
            Cf::Default => 0,
            Cf::Lock => 1,
            Cf::Write => 2,
        }
    }

    /// Decodes an on-disk ID, or returns `None` if it is unknown.
    pub fn from_byte(byte: u8) -> Option<Cf> {
        Cf::ALL.get(usize::from(byte)).copied()
    }

    /// Returns the name used on the wire and on disk.
    pub fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
        }
    }

    /// Parses a column family name, or returns `None` if it is unknown. An empty name means
    /// `default`.
    pub fn parse(name: &str) -> Option<Cf> {
        match name {
            "" | "default" => Some(Cf::Default),
            "lock" => Some(Cf::Lock),
            "write" => Some(Cf::Write),
            _ => None,
        }
    }
}

impl fmt::Display for Cf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
