//! Tests of the SST format.

use std::path::Path;

use runtime::{Fs, Rng, sim::SimFs};
use types::KeyRange;

use super::*;
use crate::{
    Direction, Options,
    lsm::{
        put_entry,
        summary::Sampler,
        table::{Entry, ScanOptions},
    },
};

const CF: ColumnFamily = ColumnFamily::Write;
const PATH: &str = "/sst";
const CODECS: [Codec; 3] = [Codec::None, Codec::Lz4, Codec::Zstd];

fn key(number: u64) -> Bytes {
    crate::versioned(format!("key{:05}", number / 6).as_bytes(), number)
}

/// Returns entries with odd key numbers. Every seventh entry is a tombstone.
fn sample(count: u64) -> Vec<Entry> {
    let entry = |index: u64| match index % 7 {
        6 => Entry::new_tombstone(key(2 * index + 1), index),
        _ => put_entry(key(2 * index + 1), format!("{index:60}").into(), index),
    };
    (0..count).map(entry).collect()
}

fn build(entries: &[Entry], codec: Codec, block_bytes: usize) -> Vec<u8> {
    let fs = SimFs::new();
    let pacer = crate::Pacer::new(Arc::new(runtime::sim::SimClock::new(std::time::Duration::ZERO)));
    let mut builder = Builder::new(
        PacedFile::new(fs.open(Path::new(PATH)).unwrap(), pacer.into(), Class::Compaction, false),
        Identity { id: 1, ..Identity::default() },
        &encryption::Keyring::default(),
        CF,
        codec,
        block_bytes,
    )
    .unwrap();
    let mut sampler = Sampler::default();
    for entry in entries {
        sampler.add(&entry.key.user_key, (!entry.is_tombstone()).then(|| entry.value.len()));
        builder.add(entry.clone()).unwrap();
    }
    builder.finish(&sampler.finish(&entries.last().unwrap().key.user_key)).unwrap();
    fs.read(Path::new(PATH)).unwrap().unwrap()
}

fn open(id: u64, file: &[u8]) -> Arc<Sst> {
    let fs = SimFs::new();
    fs.replace(Path::new(PATH), file).unwrap();
    let options = Options { cache_bytes: 0, index_bytes: 1 << 20, ..Options::default() };
    let clock = Arc::new(runtime::sim::SimClock::new(std::time::Duration::ZERO));
    let caches = Arc::new(Caches::new(Arc::new(fs), clock, &options));
    Arc::new(Sst::new(
        Identity { id, ..Identity::default() },
        CF,
        PATH.into(),
        file.len() as u64,
        caches,
    ))
}

/// Reads every block, and asserts that no successful read differs from `entries`.
fn read_all(sst: &Arc<Sst>, entries: &[Entry]) -> Result<()> {
    for expected in entries {
        assert!(sst.may_contain(filter_hash(CF, &expected.key.user_key))?);
        let found = sst.first_from(&expected.key.user_key)?.unwrap().to_entry();
        assert_eq!((&found.value, &found.key), (&expected.value, &expected.key));
        assert_eq!(found.is_tombstone(), expected.is_tombstone());
    }
    assert_eq!(sst.read_summary()?.total().entries(), entries.len() as u64);
    Ok(())
}

#[test]
fn scans_start_at_any_key_in_both_directions() {
    let entries = sample(600);
    let mut rng = Rng::new(1);
    for (codec, block_bytes) in CODECS.into_iter().zip([1, 200, 4096]) {
        let sst = open(1, &build(&entries, codec, block_bytes));
        read_all(&sst, &entries).unwrap();

        for start in 0..1_203 {
            let range = KeyRange::new(key(start), key(start + rng.range(1..200)));
            let keys = entries.iter().map(|entry| entry.key.user_key.clone());
            let mut expected: Vec<_> = keys.filter(|key| range.contains(key)).collect();
            for direction in [Direction::Forward, Direction::Backward] {
                let mut scan =
                    Entries::new(sst.clone(), range.clone(), ScanOptions::cached(direction))
                        .unwrap();
                let keys = std::iter::from_fn(|| {
                    scan.advance().unwrap().then(|| scan.entry().to_entry().key.user_key)
                });
                let found: Vec<_> = keys.take_while(|key| range.contains(key)).collect();
                assert_eq!(found, expected, "{range:?} {direction:?}");
                expected.reverse();
            }
        }
    }
}

#[test]
fn scans_seek_ahead_by_any_distance() {
    let entries = sample(600);
    let range = KeyRange::new(key(0), key(2000));
    let mut rng = Rng::new(1);
    for (codec, block_bytes) in CODECS.into_iter().zip([1, 200, 4096]) {
        let sst = open(1, &build(&entries, codec, block_bytes));
        for distance_max in [2, 5, 20, 100, 1000] {
            let options = ScanOptions::cached(Direction::Forward);
            let mut scan = Entries::new(sst.clone(), range.clone(), options).unwrap();
            let mut target = 0;
            let mut is_valid = scan.advance().unwrap();
            while let Some(expected) = entries.get(target as usize / 2) {
                assert!(is_valid, "the scan has ended before key {target}");
                assert_eq!(scan.entry().key(), &expected.key.user_key[..]);
                target += rng.range(0..distance_max);
                is_valid = scan.seek(&key(target)).unwrap();
            }
            assert!(!is_valid);
        }
    }
}

#[test]
fn damage_to_any_byte_is_reported_as_corruption() {
    let entries = sample(12);
    let is_corrupt = |id, file: &[u8]| {
        matches!(
            read_all(&open(id, file), &entries),
            Err(Error::Corrupt { .. } | Error::CorruptData { .. })
        )
    };
    for codec in CODECS {
        let intact = build(&entries, codec, 200);
        assert!(is_corrupt(2, &intact), "the file of another SST");
        for offset in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1 << (offset % 8);
            assert!(is_corrupt(1, &flipped) && is_corrupt(1, &intact[..offset]), "{offset}");
        }
    }
}

#[test]
fn only_compressible_blocks_are_compressed() {
    let mut rng = Rng::new(1);
    let mut entries = Vec::new();
    for number in 0..400 {
        let value = (0..128).flat_map(|_| rng.u64().to_be_bytes()).collect();
        entries.push(put_entry(key(number), value, 1));
    }
    let random = build(&entries, Codec::None, 4096);

    // Compression resumes after a long incompressible stretch.
    entries.extend((400..2_000).map(|number| put_entry(key(number), vec![1; 1024].into(), 1)));
    for codec in [Codec::Lz4, Codec::Zstd] {
        assert!(build(&entries[..400], codec, 4096) == random);
        let mixed = build(&entries, codec, 4096);
        assert!(mixed.len() < random.len() + 150_000, "{}", mixed.len());
        read_all(&open(1, &mixed), &entries).unwrap();
    }
}

/// These files must stay readable, whatever later versions of the libraries write.
#[test]
fn released_files_are_readable() {
    for name in ["none", "lz4", "zstd"] {
        let path = format!("{}/tests/data/{name}.sst", env!("CARGO_MANIFEST_DIR"));
        read_all(&open(1, &std::fs::read(path).unwrap()), &sample(60)).unwrap();
    }
}

#[test]
fn impossible_footer_with_valid_checksum_is_corrupt() {
    let entries = sample(10);
    let intact = build(&entries, Codec::None, 256);
    let Footer { first_shard, top_index, summary } = open(1, &intact).footer().unwrap();

    for handles in [
        [Handle { len: 0, ..first_shard }, top_index, summary],
        [top_index, first_shard, summary],
        [first_shard, Handle { offset: u64::MAX, ..top_index }, summary],
        [first_shard, top_index, Handle { len: u32::MAX, ..summary }],
    ] {
        let mut file = intact[..intact.len() - FOOTER_BYTES].to_vec();
        let identity = Identity { id: 1, ..Identity::default() };
        let mut packer = block::Packer::new(identity, encryption::Keyring::default()).unwrap();
        packer.offset = file.len() as u64;
        let footer = [&Handle::encode(&handles)[..], MAGIC].concat();
        packer.pack(&footer, Codec::None, &mut file).unwrap();

        let error = read_all(&open(1, &file), &entries).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        assert!(!error.to_string().contains("checksum"), "{error}");
    }
}
