//! The engines and engine formats that a data directory can hold.

use std::{fmt, str::FromStr};

/// The maximum key length that an engine accepts. The limit on user keys is much lower (see
/// `types::limits`).
pub const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// A storage engine implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The non-persistent engine for tests, simulation and `--memory`.
    Memory,
    /// The default on-disk engine, written in Rust.
    Lsm,
    /// RocksDB, for heavy workloads. It is a C++ library and requires the `rocksdb` Cargo feature.
    RocksDb,
}

impl Kind {
    /// All engine kinds, including those not compiled into this binary.
    pub const ALL: [Kind; 3] = [Kind::Memory, Kind::Lsm, Kind::RocksDb];

    /// Returns the engine's name as used in the `storage.engine` setting.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Memory => "memory",
            Kind::Lsm => "lsm",
            Kind::RocksDb => "rocksdb",
        }
    }

    /// Returns the byte that identifies the engine on disk.
    pub fn to_byte(self) -> u8 {
        match self {
            Kind::Memory => 0,
            Kind::Lsm => 1,
            Kind::RocksDb => 2,
        }
    }

    /// Decodes the byte written by [`to_byte`](Kind::to_byte). Returns `None` if it is unknown.
    pub fn from_byte(byte: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.to_byte() == byte)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Kind, String> {
        // Release 0.1.0 called the default engine `fjall`.
        let name = if name == "fjall" { "lsm" } else { name };
        Kind::ALL.into_iter().find(|kind| kind.name() == name).ok_or_else(|| {
            format!("unknown engine \"{name}\": expected one of memory, lsm, rocksdb")
        })
    }
}

/// A generation of the on-disk format. An engine reads all of them, and writes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// The SSTs and manifests of the fjall library.
    Fjall,
    /// fjall's SSTs, with a manifest that can list parts of them.
    Slices,
    /// SSTs with per-block compression, Bloom filters for versioned keys and change tracking.
    Compressed,
}

impl Format {
    /// The format of a new cluster.
    pub const NEWEST: Format = Format::Compressed;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_round_trips_through_name_and_byte() {
        for kind in Kind::ALL {
            assert_eq!(kind.name().parse(), Ok(kind));
            assert_eq!(Kind::from_byte(kind.to_byte()), Some(kind));
        }
        assert_eq!(Kind::ALL.map(Kind::to_byte), [0, 1, 2], "the on-disk encoding must not change");
        assert_eq!(Kind::from_byte(3), None);
        assert!("leveldb".parse::<Kind>().unwrap_err().contains("memory, lsm, rocksdb"));
    }
}
