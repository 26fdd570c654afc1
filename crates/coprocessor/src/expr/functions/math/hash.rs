//! Checksums, digests, and the length of a compressed string.

use crc_fast::CrcAlgorithm::Crc32IsoHdlc;
use md5::{Digest as _, Md5};
use proto::tipb::ScalarFuncSig as Sig;
use sha1::Sha1;

use crate::context::Context;
use crate::expr::kernel::{Kernel, kernel};

const ZLIB_DATA_CORRUPT: i32 = 1259;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Crc32 => kernel!(|data: &[u8]| crc_fast::checksum(Crc32IsoHdlc, data)),
        Sig::Md5 => kernel!(|data: &[u8]| hex::encode(Md5::digest(data))),
        Sig::Sha1 => kernel!(|data: &[u8]| hex::encode(Sha1::digest(data))),
        Sig::UncompressedLength => kernel!(uncompressed_length),
        _ => return None,
    })
}

/// COMPRESS stores the original length in four bytes before the data, unless the string is empty.
fn uncompressed_length(cx: &mut Context<'_>, compressed: &[u8]) -> i64 {
    if let Some((length, [_, ..])) = compressed.split_first_chunk() {
        return u32::from_le_bytes(*length).into();
    }
    if !compressed.is_empty() {
        cx.warn(ZLIB_DATA_CORRUPT, "ZLIB: Input data corrupted");
    }
    0
}
