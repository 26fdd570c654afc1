//! Reads consecutive unlocked keys straight from the engine's blocks.

use types::key;

use super::{Cursor, Lifetime, STEPS_BEFORE_SEEK, replace, step_or_seek};
use crate::{
    error::Result,
    layout,
    write::{Write, WriteKind},
};

/// The number of a key's old versions in a *long walk*. Ending a visit for a seek costs about as much
/// as passing this many versions.
const LONG_WALK_VERSIONS: usize = 20;

/// The number of seeks after a long walk that has ended in a seek too. The next keys probably have
/// long histories as well, so they get short walks.
const SEEKS_AFTER_LONG_WALK: usize = 16;

impl Cursor<'_> {
    /// Moves past the next pairs while `visitor` accepts them, and returns their number and size.
    /// Unless `needs_keys` is set, the visitor receives empty keys.
    ///
    /// The visit ends early at any key that needs more than its newest put or delete, so the caller
    /// must alternate it with [`next`](Cursor::next). A declined pair may be offered again.
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn visit(
        &mut self,
        needs_keys: bool,
        mut visitor: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(usize, usize)> {
        self.visit_with_lifetimes(needs_keys, |key, value, _| visitor(key, value))
    }

    /// Like [`visit`](Cursor::visit), but the visitor also receives the lifetime of each pair.
    pub(crate) fn visit_with_lifetimes(
        &mut self,
        needs_keys: bool,
        mut visitor: impl FnMut(&[u8], &[u8], Lifetime) -> bool,
    ) -> Result<(usize, usize)> {
        if self.options.reverse || self.encoded.is_empty() {
            return Ok((0, 0));
        }
        self.is_at_newest = false;
        self.key.clear();

        let old_versions_max =
            if self.seeks_before_long_walk == 0 { LONG_WALK_VERSIONS } else { STEPS_BEFORE_SEEK };
        let mut pairs = 0;
        let mut bytes = 0;
        let mut old_versions = 0;
        let mut non_changes = 0;
        let mut deleted_keys = 0;
        let mut failure = None;
        let next_lock = self.locks.as_ref().filter(|locks| locks.valid()).map(|locks| locks.key());
        self.records.visit(next_lock, &mut |stored, record| {
            // Corrupt records are left to `next`, which reports them.
            let Some((encoded, commit_ts)) = layout::split_version(stored) else { return false };
            if encoded == self.encoded {
                old_versions += 1;
                return old_versions <= old_versions_max;
            }
            let Ok(write) = Write::view(record) else { return false };
            if commit_ts > self.read.version || failure.is_some() {
                return false;
            }
            if !self.read.sees(&write) {
                // A long run of lock and rollback records is left to `next`, which follows pointers.
                non_changes += 1;
                return !write.is_change() && non_changes <= STEPS_BEFORE_SEEK;
            }

            let Ok(is_live) = self.read.is_live(write.deadline) else { return false };
            if write.kind == WriteKind::Put && is_live {
                let value = match (write.short_value, &mut self.values) {
                    _ if self.options.key_only => &[],
                    (Some(value), _) => value,
                    (None, None) => return false,
                    (None, Some(values)) => {
                        replace(&mut self.value_key, encoded);
                        self.value_key.extend(layout::version(write.start_ts).to_be_bytes());
                        let found = step_or_seek(&mut **values, &self.value_key, false);
                        if !matches!(found, Ok(true)) {
                            failure = found.err();
                            return false;
                        }
                        values.value()
                    }
                };

                let has_key =
                    !needs_keys || key::decode_into(encoded, &mut self.key) == Some(encoded.len());
                let lifetime = Lifetime { commit_ts, deadline: write.deadline };
                if !has_key || !visitor(&self.key, value, lifetime) {
                    return false;
                }
                lifetime.bound(&mut self.earliest_deadline);
                pairs += 1;
                bytes += key::decoded_len(encoded) + value.len();
                deleted_keys = 0;
            } else {
                deleted_keys += 1;
                if deleted_keys > self.run_keys_min {
                    return false;
                }
            }

            replace(&mut self.encoded, encoded);
            old_versions = 0;
            non_changes = 0;
            true
        })?;

        if let Some(error) = failure {
            return Err(error);
        }
        if self.is_at_version() {
            self.seeks_before_long_walk =
                self.seeks_before_long_walk.checked_sub(1).unwrap_or(SEEKS_AFTER_LONG_WALK);
            self.records.seek(&engine::past_versions(&self.encoded))?;
        }
        Ok((pairs, bytes))
    }
}
