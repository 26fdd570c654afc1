//! The engines that a data directory can hold.

/// The maximum key length that an engine accepts. The limit on user keys is much lower (see
/// `types::limits`).
pub const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// A storage engine implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The non-persistent engine for tests, simulation and `--memory`.
    Memory,
    /// The on-disk engine.
    Lsm,
    /// RocksDB, which only the `FORMAT` file of an unconverted directory names.
    RocksDb,
}

impl Kind {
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
        [Kind::Memory, Kind::Lsm, Kind::RocksDb].into_iter().find(|kind| kind.to_byte() == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_has_a_fixed_byte() {
        for (byte, kind) in (0..).zip([Kind::Memory, Kind::Lsm, Kind::RocksDb]) {
            assert_eq!((kind.to_byte(), Kind::from_byte(byte)), (byte, Some(kind)));
        }
        assert_eq!(Kind::from_byte(3), None);
    }
}
