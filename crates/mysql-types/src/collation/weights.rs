//! The part of a sort key that one character contributes.

use std::{array, iter::Take};

/// The maximum size of a character's weights. MySQL keeps at most eight 16-bit weights.
const BYTES_MAX: usize = 16;

/// The bytes that one character adds to a sort key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Weights {
    /// The bytes after `len` are zero.
    bytes: [u8; BYTES_MAX],
    len: usize,
}

impl Weights {
    #[inline]
    pub(super) fn new(bytes: &[u8]) -> Weights {
        Weights::default().and(bytes)
    }

    /// Returns the weights with `bytes` appended. The result must fit in [`BYTES_MAX`].
    #[inline]
    pub(super) fn and(mut self, bytes: &[u8]) -> Weights {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
        self
    }

    #[inline]
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl IntoIterator for Weights {
    type Item = u8;
    type IntoIter = Take<array::IntoIter<u8, BYTES_MAX>>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.bytes.into_iter().take(self.len)
    }
}
