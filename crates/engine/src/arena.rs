//! Copies small byte strings into shared chunks.
//!
//! A `Bytes` of its own needs one allocation, and another one when it is first cloned. A chunk lives as
//! long as any of its strings, so an arena suits strings that are dropped together.

use bytes::{Bytes, BytesMut};

const CHUNK_BYTES: usize = 8 << 10;

/// The unused rest of the current chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Arena(BytesMut);

impl Arena {
    #[inline]
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() > self.0.capacity() {
            self.0 = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.0.extend_from_slice(bytes);
        self.0.split().freeze()
    }

    /// Like [`owned`](crate::batch::owned). A larger string could waste much of a chunk.
    #[inline]
    pub(crate) fn owned(&mut self, bytes: &Bytes) -> Bytes {
        if bytes.len() > CHUNK_BYTES / 16 { crate::batch::owned(bytes) } else { self.copy(bytes) }
    }
}
