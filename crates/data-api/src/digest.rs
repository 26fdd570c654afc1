//! The digest of a key range. A scan returns it, and a transaction can compare it.

use std::{fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use client::{Direction, Pair, VersionedPair};
use sha2::{Digest as _, Sha256};

/// The number of hash bytes in a digest.
const HASH_BYTES: usize = 16;

/// Identifies the contents of a range, regardless of the direction in which it was scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    /// Whether the digest covers only the keys.
    pub(crate) keys_only: bool,
    hash: [u8; HASH_BYTES],
}

/// Computes a [`Digest`] without keeping the pairs.
#[derive(Debug, Default)]
pub(crate) struct DigestBuilder(Vec<[u8; 32]>);

impl DigestBuilder {
    pub(crate) fn push(&mut self, pair: &VersionedPair) {
        self.0.push(client::txn::digest([&Pair::from(pair.clone())]));
    }

    pub(crate) fn finish(mut self, direction: Direction, keys_only: bool) -> Digest {
        if direction == Direction::Reverse {
            self.0.reverse();
        }
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(&Sha256::digest(self.0.as_flattened())[..HASH_BYTES]);
        Digest { keys_only, hash }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.keys_only { 'k' } else { 'p' };
        write!(f, "{kind}{}", URL_SAFE_NO_PAD.encode(self.hash))
    }
}

impl FromStr for Digest {
    type Err = ();

    fn from_str(text: &str) -> Result<Digest, ()> {
        let (keys_only, hash) = match text.split_at_checked(1) {
            Some(("k", hash)) => (true, hash),
            Some(("p", hash)) => (false, hash),
            _ => return Err(()),
        };
        let hash = URL_SAFE_NO_PAD.decode(hash).map_err(drop)?.try_into().map_err(drop)?;
        Ok(Digest { keys_only, hash })
    }
}
