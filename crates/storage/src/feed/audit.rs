//! Divides a scan at the range deletions that the Raft log names.
//!
//! A digest only shows that a range has lost versions somewhere. If the log shows where, the
//! consumer resets those pages instead of the whole range.

use engine::ColumnFamily;
use txn::{Write, layout::split_version};
use types::{
    Bytes, Cf, KeyRange, Modify,
    changes::{Audit, Position},
    key,
    marks::mutant,
};

use super::{
    PageReader,
    log::{Stop, Visit},
};
use crate::{command::Command, value::undecodable};

impl PageReader<'_> {
    /// Returns what the log proves about the next page, and the key at which that page must end.
    pub(super) fn audit(&mut self) -> txn::Result<(Audit, Option<Bytes>)> {
        let poll = self.poll;
        let from = poll.audit_from.or(poll.position).filter(|_| poll.accepts_resets);
        let path = from.and_then(|it| self.path_from(Position { index: it.applied_index, ..it }));
        let Some(path) = path else { return Ok((Audit::None, None)) };

        // The stored keys that the lowest deletion spans.
        let mut lowest: Option<KeyRange> = None;
        let stop = self.visit_log(&path, |reader, _, command| {
            let span = if let Command::Destroyed(range) = &command {
                Some(range.intersect(reader.stored))
            } else if let Some(keys) = reader.deleted_keys(command.changes()) {
                let bounds = keys.iter().min().zip(keys.iter().max());
                bounds
                    .map(|(first, last)| KeyRange::new(first.to_vec(), engine::past_versions(last)))
            } else {
                return Ok(Visit::NeedsScan);
            };
            lowest = lowest.take().into_iter().chain(span).min_by(|a, b| a.start.cmp(&b.start));
            Ok(Visit::Continue)
        })?;

        let deleted = match (stop, lowest) {
            (Stop::AtEnd, Some(span)) => span,
            (Stop::AtEnd, None) if poll.audit_from.is_some() => return Ok((Audit::Intact, None)),
            _ => return Ok((Audit::None, None)),
        };

        // A page of deleted keys extends to the surviving keys on both sides. It thus covers the
        // requested range, although the deletion takes many entries.
        if mutant!("feed_audit_misses_first_key")
            && deleted.end != engine::past_versions(&deleted.start)
            && let Some(first) = key::decode_exact(&deleted.start)
        {
            return Ok((Audit::Intact, Some(key::successor(&first))));
        }
        let mut records = self.snapshot.scan(ColumnFamily::Write, self.stored)?;
        if deleted.start > self.stored.start && records.seek_for_prev(&deleted.start)? {
            return Ok((Audit::Intact, Some(key::successor(&user_key(records.key())?))));
        }

        let has_next = !deleted.end.is_empty() && records.seek(&deleted.end)?;
        Ok((Audit::Deleted, has_next.then(|| user_key(records.key())).transpose()?))
    }

    /// Returns the encoded keys whose commit records `changes` delete in the polled range, or `None`
    /// if the changes may rewrite history in another way.
    fn deleted_keys<'c>(&self, changes: &'c [Modify]) -> Option<Vec<&'c [u8]>> {
        let mut deleted = Vec::new();
        for change in changes {
            match change {
                Modify::Delete { cf: Cf::Write, key } if self.stored.contains(key) => {
                    // Before a release of the key mode, the column family may have held raw pairs.
                    user_key(key).ok()?;
                    deleted.push(split_version(key)?.0);
                }
                Modify::Put { cf: Cf::Write, key, value } if self.stored.contains(key) => {
                    Write::view(value).ok().filter(|write| write.ingested_by.is_none())?;
                }
                Modify::DeleteRange { cf: Cf::Write, range } if self.overlaps(range) => {
                    return None;
                }
                _ => {}
            }
        }
        Some(deleted)
    }
}

fn user_key(record: &[u8]) -> engine::Result<Bytes> {
    let key = split_version(record).and_then(|(encoded, _)| key::decode_exact(encoded));
    key.map(Bytes::from).ok_or_else(|| undecodable(format!("key {}", key::display(record))))
}
