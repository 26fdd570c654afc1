//! The contents of a simulated file: what readers see, what is durable and what may be on disk.
//!
//! After a crash, an unsynced 512-byte sector may hold its last synced contents, any version
//! written since, or a torn mix of two versions. The file length is similarly uncertain. A sync
//! makes all writes durable that were made before the sync began.
//!
//! As on Linux, a failed sync marks the dirty pages clean, so a later sync succeeds without writing
//! those pages. Their on-disk state stays uncertain until they are rewritten.

use std::{collections::BTreeMap, io};

use crate::Rng;

/// The size of a disk sector. A crash treats each sector independently, and may leave a sector
/// torn.
pub(super) const SECTOR: usize = 512;

/// A sequence number that orders writes relative to syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sequence(u64);

/// An unsynced version of a sector or of the file length.
#[derive(Clone, Debug)]
struct Version<T> {
    written: Sequence,
    /// True if a sync that covered this version failed.
    sync_failed: bool,
    value: T,
}

/// The state of a simulated file.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    /// The current contents, as seen by readers.
    data: Vec<u8>,
    /// The durable contents, padded to a whole number of sectors.
    synced: Vec<u8>,
    synced_len: usize,
    /// The unsynced versions of each sector, oldest first.
    sectors: BTreeMap<usize, Vec<Version<Vec<u8>>>>,
    /// The unsynced versions of the file length, oldest first.
    lens: Vec<Version<usize>>,
    changes: u64,
}

impl Image {
    /// Creates a file whose contents are fully durable.
    pub(super) fn synced(data: Vec<u8>) -> Image {
        let mut synced = data.clone();
        synced.resize(data.len().next_multiple_of(SECTOR), 0);
        Image { synced_len: data.len(), data, synced, ..Image::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.data.len()
    }

    pub(super) fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let stored = usize::try_from(offset)
            .ok()
            .and_then(|start| self.data.get(start..)?.get(..bytes.len()))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(stored);
        Ok(())
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let start = usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let end = start.checked_add(bytes.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        if self.data.len() < end {
            self.data.resize(end, 0);
            self.record_len();
        }
        self.data[start..end].copy_from_slice(bytes);
        self.record_sectors(start, end);
        Ok(())
    }

    pub(super) fn set_len(&mut self, len: u64) -> io::Result<()> {
        let len = usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let old = self.data.len();
        if len == old {
            return Ok(());
        }
        self.data.resize(len, 0);
        self.record_len();
        // Record the truncated sectors as zeroed, so that their old data does not reappear when the
        // file grows.
        self.record_sectors(len, old);
        Ok(())
    }

    /// Starts a sync. The returned sequence number identifies the writes that the sync covers.
    pub(super) fn begin_sync(&self) -> Sequence {
        Sequence(self.changes)
    }

    /// Completes the sync that started at `sync_start`, making all earlier writes durable.
    pub(super) fn finish_sync(&mut self, sync_start: Sequence) {
        if let Some(len) = take_synced(&mut self.lens, sync_start) {
            self.synced_len = len;
            self.synced.resize(self.synced.len().max(len.next_multiple_of(SECTOR)), 0);
        }
        self.sectors.retain(|&sector, versions| {
            if let Some(content) = take_synced(versions, sync_start) {
                let start = sector * SECTOR;
                self.synced.resize(self.synced.len().max(start + SECTOR), 0);
                self.synced[start..start + SECTOR].copy_from_slice(&content);
            }
            !versions.is_empty()
        });
    }

    /// Fails the sync that started at `sync_start`. Later syncs will not persist the writes that
    /// the failed sync covered.
    pub(super) fn fail_sync(&mut self, sync_start: Sequence) {
        for version in self.sectors.values_mut().flatten() {
            version.sync_failed |= version.written <= sync_start;
        }
        for version in &mut self.lens {
            version.sync_failed |= version.written <= sync_start;
        }
    }

    /// Flips one bit in the current, durable and unsynced copies of the data.
    pub(super) fn flip_bit(&mut self, bit: usize) {
        let byte = bit / 8;
        let mask = 1_u8 << (bit % 8);
        let in_sector = byte % SECTOR;
        let versions = self.sectors.get_mut(&(byte / SECTOR)).into_iter().flatten();
        let copies = versions.filter_map(|version| version.value.get_mut(in_sector));
        for stored in copies.chain(self.data.get_mut(byte)).chain(self.synced.get_mut(byte)) {
            *stored ^= mask;
        }
    }

    /// Returns random file contents that a crash could leave.
    pub(super) fn crash(&self, rng: &mut Rng) -> Vec<u8> {
        let mode = CrashMode::random(rng);
        let len = self.crash_len(mode, rng);

        let mut data = self.synced.clone();
        for (&sector, versions) in &self.sectors {
            let start = sector * SECTOR;
            data.resize(data.len().max(start + SECTOR), 0);
            let old = &data[start..start + SECTOR];
            let pick = |rng: &mut Rng| match rng.range(0..=versions.len() as u64) as usize {
                0 => old,
                n => &versions[n - 1].value[..],
            };
            let content = match mode {
                CrashMode::AllOld => old.to_vec(),
                CrashMode::AllNew => versions.last().map_or(old, |version| &version.value).to_vec(),
                CrashMode::Mixed => {
                    let front = pick(rng);
                    let back = pick(rng);
                    tear(front, back, rng)
                }
            };
            data[start..start + SECTOR].copy_from_slice(&content);
        }

        data.resize(len, 0);
        data
    }

    fn crash_len(&self, mode: CrashMode, rng: &mut Rng) -> usize {
        let lens: Vec<usize> = [self.synced_len]
            .into_iter()
            .chain(self.lens.iter().map(|version| version.value))
            .collect();
        let (first, last) = (lens[0], lens[lens.len() - 1]);
        match mode {
            CrashMode::AllOld => first,
            CrashMode::AllNew => last,
            // One write may extend a file in several steps, so a crash can leave an intermediate
            // length.
            CrashMode::Mixed if rng.chance(0.3) => {
                rng.range(first.min(last) as u64..=first.max(last) as u64) as usize
            }
            CrashMode::Mixed => lens[rng.range(0..lens.len() as u64) as usize],
        }
    }

    fn record_len(&mut self) {
        let written = self.next_sequence();
        self.lens.push(Version { written, sync_failed: false, value: self.data.len() });
    }

    /// Records a new unsynced version of each sector that overlaps `start..end`.
    fn record_sectors(&mut self, start: usize, end: usize) {
        if start >= end {
            return;
        }
        let written = self.next_sequence();
        for sector in start / SECTOR..=(end - 1) / SECTOR {
            let first = (sector * SECTOR).min(self.data.len());
            let mut value = self.data[first..self.data.len().min(first + SECTOR)].to_vec();
            value.resize(SECTOR, 0);
            self.sectors.entry(sector).or_default().push(Version {
                written,
                sync_failed: false,
                value,
            });
        }
    }

    fn next_sequence(&mut self) -> Sequence {
        self.changes += 1;
        Sequence(self.changes)
    }
}

/// Removes the versions that were written before `sync_start`, and returns the newest of them as
/// the new durable value. If an earlier sync of that newest version failed, removes nothing and
/// returns `None`.
fn take_synced<T: Clone>(versions: &mut Vec<Version<T>>, sync_start: Sequence) -> Option<T> {
    let covered = versions.iter().take_while(|version| version.written <= sync_start).count();
    let newest = versions[..covered].last()?;
    if newest.sync_failed {
        return None;
    }
    versions.drain(..covered).next_back().map(|version| version.value)
}

/// Returns either `front`, or at random a torn sector that starts like `front` and ends like
/// `back`. The tear is placed where the two inputs differ, so that it is observable.
fn tear(front: &[u8], back: &[u8], rng: &mut Rng) -> Vec<u8> {
    let differs = |&i: &usize| front[i] != back[i];
    match ((0..SECTOR).find(differs), (0..SECTOR).rfind(differs)) {
        (Some(first), Some(last)) if rng.chance(0.3) => {
            let split = rng.range(first as u64..=last as u64 + 1) as usize;
            [&front[..split], &back[split..]].concat()
        }
        _ => front.to_vec(),
    }
}

/// Determines which unsynced data survives a crash. The mode is chosen once per file instead of per
/// sector, so that losing everything and losing nothing are both common outcomes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CrashMode {
    /// No unsynced data reached the disk.
    AllOld,
    /// All unsynced data reached the disk.
    AllNew,
    /// Each unsynced sector or directory change survives or is lost independently.
    Mixed,
}

impl CrashMode {
    pub(super) fn random(rng: &mut Rng) -> CrashMode {
        match rng.range(0..4) {
            0 => CrashMode::AllOld,
            1 => CrashMode::AllNew,
            _ => CrashMode::Mixed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn crashes(image: &Image) -> BTreeSet<Vec<u8>> {
        let mut rng = Rng::new(7);
        (0..2000).map(|_| image.crash(&mut rng)).collect()
    }

    #[test]
    fn sync_covers_only_earlier_writes() {
        let mut image = Image::default();
        image.write(b"one", 0).unwrap();
        let sync_start = image.begin_sync();
        image.write(b"two", 3).unwrap();
        image.finish_sync(sync_start);
        // "two" was written after the sync began. It may be intact, zeroed, torn or beyond the
        // recovered length.
        let states = crashes(&image);
        assert!(
            states.iter().all(|data| data.starts_with(b"one") && data.len() <= 6),
            "{states:?}"
        );
        for expected in [&b"one"[..], b"onetwo", b"one\0\0\0", b"onetw\0", b"onet"] {
            assert!(states.contains(expected), "no crash produced {expected:?}");
        }
    }

    #[test]
    fn overwritten_sector_is_old_new_or_torn() {
        let mut image = Image::synced(vec![b'a'; 2 * SECTOR]);
        image.write(&[b'b'; 2 * SECTOR], 0).unwrap();
        let states = crashes(&image);
        assert!(
            states
                .iter()
                .all(|data| data.len() == 2 * SECTOR && data.iter().all(|b| b"ab".contains(b)))
        );
        let first = |data: &Vec<u8>| (data[0], data[SECTOR - 1], data[SECTOR]);
        let kinds: BTreeSet<_> = states.iter().map(first).collect();
        // The first sector can be old, new or torn in either direction, independently of the second
        // sector.
        for kind in [(b'a', b'a', b'b'), (b'b', b'b', b'a'), (b'b', b'a', b'a'), (b'a', b'b', b'b')]
        {
            assert!(kinds.contains(&kind), "no crash produced {kind:?}");
        }
    }

    #[test]
    fn sync_after_failure_does_not_persist_data() {
        let mut image = Image::default();
        image.write(b"lost", 0).unwrap();
        image.fail_sync(image.begin_sync());
        image.finish_sync(image.begin_sync());
        assert!(
            crashes(&image).contains(&b""[..]),
            "a later sync must not persist data from a failed sync"
        );

        image.write(b"kept", 0).unwrap();
        image.set_len(5).unwrap();
        image.finish_sync(image.begin_sync());
        assert_eq!(crashes(&image), BTreeSet::from([b"kept\0".to_vec()]));
    }

    #[test]
    fn truncated_bytes_do_not_reappear() {
        let mut image = Image::synced(b"secret".to_vec());
        image.set_len(0).unwrap();
        image.finish_sync(image.begin_sync());
        image.set_len(6).unwrap();
        image.finish_sync(image.begin_sync());
        assert_eq!(crashes(&image), BTreeSet::from([vec![0; 6]]));
    }

    #[test]
    fn bit_flip_affects_all_copies() {
        let mut image = Image::synced(vec![0; 3]);
        image.write(&[0], 1).unwrap();
        image.flip_bit(8 + 2);
        assert_eq!(crashes(&image), BTreeSet::from([vec![0, 4, 0]]));
    }
}
