//! Chooses RocksDB's compression.
//!
//! Binaries without [`Format::Compressed`] cannot read zstd, and would take the size of LZ4 blocks
//! for the size of a region. A database is therefore compressed only if it has a marker file.

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use ::rust_rocksdb::{DBCompressionType, Options as RocksOptions};
use runtime::{Fs, real::RealFs};

use super::wal;
use crate::{Compression, Error, Format, Options, Result};

const MARKER_FILE: &str = "COMPRESSED";

/// An algorithm, and its name in RocksDB's option strings.
type Algorithm = (DBCompressionType, &'static str);

const NONE: Algorithm = (DBCompressionType::None, "kNoCompression");
const LZ4: Algorithm = (DBCompressionType::Lz4, "kLZ4Compression");
const ZSTD: Algorithm = (DBCompressionType::Zstd, "kZSTD");

/// The configured compression, and whether the format of the database allows it.
pub(super) struct CompressionPolicy {
    configured: Compression,
    marker: PathBuf,
    is_enabled: AtomicBool,
}

impl CompressionPolicy {
    /// Reads the format of the database in `dir`. A new database gets the format in `options`.
    pub(super) fn open(dir: &Path, options: &Options) -> Result<CompressionPolicy> {
        let exists = |name| {
            dir.join(name).try_exists().map_err(|error| Error::io("engine open", dir, error))
        };
        let policy = CompressionPolicy {
            configured: options.compression,
            marker: dir.join(MARKER_FILE),
            is_enabled: AtomicBool::new(exists(MARKER_FILE)?),
        };
        if options.format >= Format::Compressed && !exists(wal::CURRENT)? {
            policy.enable()?;
        }
        Ok(policy)
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Durably allows compression.
    pub(super) fn enable(&self) -> Result<()> {
        let written = RealFs::new().replace(&self.marker, &[]);
        written.map_err(|error| Error::io("format upgrade", &self.marker, error))?;
        self.is_enabled.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Sets the compression of a column family or a bulk load. RocksDB compresses a bulk load like
    /// the bottom level.
    pub(super) fn apply(&self, options: &mut RocksOptions) {
        let [(upper, _), (bottom, _)] = self.algorithms();
        options.set_compression_type(upper);
        options.set_bottommost_compression_type(bottom);
    }

    /// Returns the options that set the compression of an open column family.
    pub(super) fn option_strings(&self) -> [(&'static str, &'static str); 2] {
        let [(_, upper), (_, bottom)] = self.algorithms();
        [("compression", upper), ("bottommost_compression", bottom)]
    }

    /// Returns the algorithms for the upper levels and for the bottom level.
    fn algorithms(&self) -> [Algorithm; 2] {
        match self.configured {
            _ if !self.is_enabled() => [NONE, NONE],
            Compression::Auto => [LZ4, ZSTD],
            Compression::Lz4 => [LZ4, LZ4],
            Compression::Zstd => [ZSTD, ZSTD],
            Compression::None => [NONE, NONE],
        }
    }
}
