//! Divides a scan at the range deletions that the Raft log names.
//!
//! A digest only shows that a range has lost versions somewhere. If the log shows where, the
//! consumer resets those pages instead of the whole range.

use engine::ColumnFamily;
use txn::{Key, Write, layout::split_version};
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
use crate::value::undecodable;

impl PageReader<'_> {
    /// Returns what the log proves about the next page, and the key at which that page must end.
    pub(super) fn audit(&mut self) -> txn::Result<(Audit, Option<Bytes>)> {
        let poll = self.poll;
        let from = poll.audit_from.or(poll.position).filter(|_| poll.accepts_resets);
        let Some(from) = self.valid(from) else { return Ok((Audit::None, None)) };

        // The first and last deleted record of the entry that starts lowest.
        let mut lowest: Option<(Bytes, Bytes)> = None;
        let from = Position { index: from.applied_index, ..from };
        let stop = self.visit_log(from, |reader, _, command| {
            let Some(deleted) = reader.deleted_records(command.changes()) else {
                return Ok(Visit::NeedsScan);
            };
            let span = deleted.iter().min().cloned().zip(deleted.iter().max().cloned());
            lowest = lowest.take().into_iter().chain(span).min();
            Ok(Visit::Continue)
        })?;

        let (first, last) = match (stop, lowest) {
            (Stop::AtEnd, Some(span)) => span,
            (Stop::AtEnd, None) if poll.audit_from.is_some() => return Ok((Audit::Intact, None)),
            _ => return Ok((Audit::None, None)),
        };

        // A page of deleted keys extends to the surviving keys on both sides. It thus covers the
        // requested range, although the deletion takes many entries.
        let before = KeyRange::new(self.stored.start.clone(), key::encode(&user_key(&first)?));
        let mut records = self.snapshot.scan(ColumnFamily::Write, &before)?;
        records.seek_to_last()?;
        if first != last && mutant!("feed_audit_misses_first_key") {
            return Ok((Audit::Intact, Some(key::successor(&user_key(&first)?))));
        }
        if records.valid() {
            return Ok((Audit::Intact, Some(key::successor(&user_key(records.key())?))));
        }

        let mut records = self.snapshot.scan(ColumnFamily::Write, self.stored)?;
        records.seek(&Key::new(user_key(&last)?).versions().end)?;
        Ok((Audit::Deleted, records.valid().then(|| user_key(records.key())).transpose()?))
    }

    /// Returns the commit records that `changes` delete in the polled range, or `None` if the
    /// changes may rewrite history in another way.
    fn deleted_records(&self, changes: &[Modify]) -> Option<Vec<Bytes>> {
        let mut deleted = Vec::new();
        for change in changes {
            match change {
                Modify::Delete { cf: Cf::Write, key } if self.stored.contains(key) => {
                    // Before a release of the key mode, the column family may have held raw pairs.
                    user_key(key).ok()?;
                    deleted.push(key.clone());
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
