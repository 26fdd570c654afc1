//! Saves the cursors of a log's feeds, at a cost that depends on the regions that have changed.
//!
//! A standby reads the head every second, so the head holds only a few cursors itself. Otherwise it
//! names a *full* file of all cursors, and a *delta* file of those that have moved since. An idle
//! cursor is not saved again, and resumes at its feed's checkpoint.
//!
//! A new file takes a slot that the stored head does not name, so a crash leaves that head usable.

use client::changes::Cursor;
use types::{
    Bytes, KeyMode, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

use super::{Repository, repository::LOGS};
use crate::{
    Error, Head, Position, Result,
    log::{finish_file, get_hash, open_file, start_file},
};

/// The number of file names per log. The stored head names up to two of them.
pub(super) const SLOTS: u64 = 3;

/// The number of cursors that stay in the head. They take about 1 KiB.
const INLINE_CURSORS_MAX: usize = 8;

/// Starts the saved feeds of a head that names files. Inline feeds cannot start with these
/// bytes, which would stand for one feed of an unknown key mode.
const FILES_TAG: [u8; 2] = [1, 2];

/// The number of segments between two checks that the files still exist.
const CHECK_SEGMENTS: u64 = 30;

/// The progress of one feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SavedFeed {
    pub(super) key_mode: KeyMode,
    pub(super) checkpoint: TimeStamp,
    /// The cursors in key order.
    pub(super) cursors: Vec<Cursor>,
}

/// The cursor files that a log's head names.
#[derive(Default)]
pub(super) struct CursorFiles {
    /// The full file, and then the delta file.
    files: Vec<CursorFile>,
    /// The number of cursors in all delta files that were written since the full file.
    delta_cursors: usize,
}

struct CursorFile {
    /// The file's slot and hash.
    position: Position,
    feeds: Vec<SavedFeed>,
}

impl CursorFiles {
    /// Reads the feeds that `head` has saved. A lost file is an [`Error::Corrupt`].
    pub(super) async fn load(
        repository: &Repository,
        head: &Head,
    ) -> Result<(CursorFiles, Vec<SavedFeed>)> {
        let log = head.header.name();
        let undecodable = |error| Error::undecodable(format!("log {log}"), error);
        let (mut feeds, positions) = decode_head(&head.feeds).map_err(undecodable)?;

        let mut files = Vec::new();
        for position in positions {
            let name = path(&log, position.number);
            let file = repository.read(&name).await?.unwrap_or_default();
            if Position::of(position.number, &file) != position {
                let detail = "the file is missing, or does not match the log's head".to_owned();
                return Err(Error::Corrupt { name, detail });
            }

            let saved = open_file(&file).and_then(|(_, mut reader)| decode(reader.bytes()?));
            let saved = saved.map_err(undecodable)?;
            for feed in &mut feeds {
                feed.overlay(&saved);
            }
            files.push(CursorFile { position, feeds: saved });
        }
        Ok((CursorFiles { files, delta_cursors: 0 }, feeds))
    }

    /// Saves `feeds`, and returns the field for the head after `head`. The caller must store that
    /// head before it calls this again.
    pub(super) async fn save(
        &mut self,
        repository: &Repository,
        head: &Head,
        feeds: Vec<SavedFeed>,
    ) -> Result<Bytes> {
        if count(&feeds) <= INLINE_CURSORS_MAX {
            self.files.clear();
            return Ok(encode(&feeds));
        }

        let log = head.header.name();
        let is_free = |slot: &u64| self.files.iter().all(|file| file.position.number != *slot);
        let slot = (0..SLOTS).find(is_free).expect("a head should leave one slot free");
        if head.last.number.is_multiple_of(CHECK_SEGMENTS) {
            self.forget_if_lost(repository, &log).await?;
        }

        let bare = |feed: &SavedFeed| SavedFeed { cursors: Vec::new(), ..*feed };
        let mut field = Writer::new();
        field.bytes(&encode(&Vec::from_iter(feeds.iter().map(bare))));

        if let Some(feeds) = self.next_file(feeds) {
            let file = finish_file(start_file(&head.header).bytes(&encode(&feeds)));
            self.files.push(CursorFile { position: Position::of(slot, &file), feeds });
            repository.write(&path(&log, slot), file).await?;
        }
        for file in &self.files {
            field.u64(file.position.number).bytes(&file.position.hash);
        }
        Ok([&FILES_TAG[..], &field.finish()].concat().into())
    }

    /// Returns the contents of the next file, if one is needed. Forgets the files that it replaces.
    fn next_file(&mut self, feeds: Vec<SavedFeed>) -> Option<Vec<SavedFeed>> {
        if let Some(full) = self.files.first() {
            let delta = moved_since(&feeds, &full.feeds);
            let saved = self.files.get(1).map_or(&[][..], |file| &file.feeds);
            if count(&delta) == count(saved) && count(&moved_since(&delta, saved)) == 0 {
                return None;
            }

            // A delta only grows, so start over once the deltas have cost as much as a full file.
            self.delta_cursors += count(&delta);
            if self.delta_cursors < count(&feeds) {
                self.files.truncate(1);
                return Some(delta);
            }
        }
        *self = CursorFiles::default();
        Some(feeds)
    }

    async fn forget_if_lost(&mut self, repository: &Repository, log: &str) -> Result<()> {
        let names = repository.list(LOGS).await?;
        if self.files.iter().any(|file| !names.contains(&name(log, file.position.number))) {
            tracing::warn!(log, "a cursor file is missing; saving all cursors again");
            self.files.clear();
        }
        Ok(())
    }
}

impl SavedFeed {
    /// Adds this feed's cursors from `file`, in place of those that they cover.
    fn overlay(&mut self, file: &[SavedFeed]) {
        let newer = self.cursors_in(file);
        self.cursors.retain(|cursor| find(newer, cursor).is_none());
        self.cursors.extend_from_slice(newer);
        self.cursors.sort_by(|a, b| a.range().start.cmp(&b.range().start));
        for cursor in &mut self.cursors {
            cursor.skip_to(self.checkpoint);
        }
    }

    fn cursors_in<'a>(&self, file: &'a [SavedFeed]) -> &'a [Cursor] {
        file.iter().find(|feed| feed.key_mode == self.key_mode).map_or(&[], |feed| &feed.cursors)
    }
}

pub(super) fn path(log: &str, slot: u64) -> String {
    format!("{LOGS}/{}", name(log, slot))
}

fn name(log: &str, slot: u64) -> String {
    format!("{log}.cursors-{slot}")
}

/// Returns `feeds` without the cursors that have been idle since `file` was written.
fn moved_since(feeds: &[SavedFeed], file: &[SavedFeed]) -> Vec<SavedFeed> {
    let moved = |feed: &SavedFeed| {
        let saved = feed.cursors_in(file);
        let has_moved = |new: &&Cursor| find(saved, new).is_none_or(|old| !new.is_idle_since(old));
        SavedFeed { cursors: feed.cursors.iter().filter(has_moved).cloned().collect(), ..*feed }
    };
    feeds.iter().map(moved).collect()
}

/// Returns the one of the `sorted` cursors that contains the first key of `cursor`.
fn find<'a>(sorted: &'a [Cursor], cursor: &Cursor) -> Option<&'a Cursor> {
    let key = &cursor.range().start;
    let after = sorted.partition_point(|other| other.range().start <= *key);
    sorted[..after].last().filter(|other| other.range().contains(key))
}

fn count(feeds: &[SavedFeed]) -> usize {
    feeds.iter().map(|feed| feed.cursors.len()).sum()
}

/// Encodes feeds with their cursors.
pub(super) fn encode(feeds: &[SavedFeed]) -> Bytes {
    let mut out = Writer::new();
    out.u8(feeds.len() as u8);
    for SavedFeed { key_mode, checkpoint, cursors } in feeds {
        out.u8(u8::from(*key_mode == KeyMode::Raw)).u64(checkpoint.0).u64(cursors.len() as u64);
        for cursor in cursors {
            out.bytes(&cursor.encode());
        }
    }
    out.finish().into()
}

/// Decodes the saved feeds of a head, and the files that hold their cursors.
fn decode_head(field: &[u8]) -> Result<(Vec<SavedFeed>, Vec<Position>), DecodeError> {
    let Some(field) = field.strip_prefix(&FILES_TAG) else {
        return Ok((decode(field)?, Vec::new()));
    };

    let mut reader = Reader::new(field);
    let feeds = decode(reader.bytes()?)?;
    let mut files = Vec::new();
    while reader.remaining() > 0 && files.len() < SLOTS as usize - 1 {
        files.push(Position { number: reader.u64()?, hash: get_hash(&mut reader)? });
    }
    reader.finish().map(|()| (feeds, files))
}

fn decode(saved: &[u8]) -> Result<Vec<SavedFeed>, DecodeError> {
    let mut reader = Reader::new(saved);
    let mut feeds = Vec::new();
    for _ in 0..reader.u8()? {
        let key_mode = match reader.u8()? {
            0 => KeyMode::Txn,
            1 => KeyMode::Raw,
            _ => return Err(DecodeError::NewerKind("key mode")),
        };
        let checkpoint = TimeStamp(reader.u64()?);
        let mut cursors = Vec::new();
        for _ in 0..reader.u64()? {
            cursors.push(Cursor::decode(reader.bytes()?)?);
        }
        feeds.push(SavedFeed { key_mode, checkpoint, cursors });
    }
    reader.finish().map(|()| feeds)
}
