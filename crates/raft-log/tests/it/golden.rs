//! Pins the on-disk format field by field, as specified in docs/internals/formats.md. Any change to
//! these bytes requires a new format version.

use raft_log::{LogBatch, LogEntry, Options};
use runtime::{Fs, sim::SimFs};
use types::Bytes;

use crate::model::{dir, open};

/// A list of field names with their expected bytes in hex.
type Golden = &'static [(&'static str, &'static str)];

fn assert_golden(found: &[u8], golden: Golden) {
    let mut rest = found;
    for (field, expected) in golden {
        let (bytes, others) = rest.split_at(expected.len() / 2);
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(digits, *expected, "{field}, at offset {}", found.len() - rest.len());
        rest = others;
    }
    assert_eq!(rest, b"", "unexpected trailing bytes");
}

fn options() -> Options {
    Options {
        segment_bytes: 1024,
        cache_bytes: 0,
        purge_bytes: 1024,
        spares_max: 0,
        grow_bytes: 0,
        ..Options::default()
    }
}

fn entry(term: u64, index: u64, kind: u8, data: &'static str) -> LogEntry {
    LogEntry { term, index, kind, data: Bytes::from_static(data.as_bytes()) }
}

const GROUP: Golden = &[
    ("group magic", "544c47"),
    ("version", "01"),
    ("segment", "0000000000000001"),
    ("group number", "0000000000000001"),
    ("oldest segment", "0000000000000001"),
    ("offset", "00000000"),
    ("blob length", "00000007"),
    ("digest length", "000000b7"),
    ("body checksum", "e4e03267"),
    ("frame checksum", "b8862bae"),
    ("blob: entry 1, kind 0", "006162"),
    ("blob: entry 2, kind 1", "01"),
    ("blob: entry 3, kind 0", "006364"),
    ("reset operation for a new region", "05"),
    ("region", "0000000000000007"),
    ("index", "0000000000000000"),
    ("term", "0000000000000000"),
    ("entries operation", "01"),
    ("region", "0000000000000007"),
    ("first index", "0000000000000001"),
    ("term", "0000000000000002"),
    ("count", "00000002"),
    ("entry 1: length", "00000002"),
    ("entry 1: checksum", "ffbab111"),
    ("entry 2: length", "00000000"),
    ("entry 2: checksum", "77c08307"),
    ("entries operation for the next term", "01"),
    ("region", "0000000000000007"),
    ("first index", "0000000000000003"),
    ("term", "0000000000000003"),
    ("count", "00000001"),
    ("entry 3: length", "00000002"),
    ("entry 3: checksum", "41f864cf"),
    ("state operation", "03"),
    ("region", "0000000000000007"),
    ("value length", "00000004"),
    ("value", "766f7465"),
    ("base operation", "04"),
    ("region", "0000000000000007"),
    ("index", "0000000000000001"),
    ("term", "0000000000000002"),
    ("reset operation", "05"),
    ("region", "0000000000000008"),
    ("index", "0000000000000014"),
    ("term", "0000000000000005"),
    ("remove operation", "06"),
    ("region", "0000000000000009"),
    ("padding", "0000"),
];

#[test]
fn write_group_encoding_is_stable() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(7, vec![entry(2, 1, 0, "ab"), entry(2, 2, 1, ""), entry(3, 3, 0, "cd")]);
    batch.put_state(7, Bytes::from_static(b"vote")).compact_to(7, 1).reset(8, 20, 5).remove(9);
    log.append(batch).unwrap();
    writer.sync().unwrap();
    let path = dir().join("00000000000000000001.log");
    assert_golden(&fs.read(&path).unwrap().unwrap(), GROUP);
}

const FOOTER: Golden = &[
    ("group 1: offset", "00000000"),
    ("group 1: digest length", "0000003e"),
    ("group 1: digest: reset operation for a new region", "05"),
    ("region", "0000000000000001"),
    ("index", "0000000000000000"),
    ("term", "0000000000000000"),
    ("group 1: digest: entries operation", "01"),
    ("region", "0000000000000001"),
    ("first index", "0000000000000001"),
    ("term", "0000000000000001"),
    ("count", "00000001"),
    ("entry: length", "0000012c"),
    ("entry: checksum", "34e55eac"),
    ("group 2: offset", "000001a0"),
    ("group 2: digest length", "00000011"),
    ("group 2: digest: state operation", "03"),
    ("region", "0000000000000001"),
    ("value length", "00000004"),
    ("value", "766f7465"),
    ("footer magic", "544c46"),
    ("version", "01"),
    ("segment", "0000000000000001"),
    ("last group number", "0000000000000002"),
    ("oldest segment", "0000000000000001"),
    ("end offset of the groups", "000001e8"),
    ("blob length (unused)", "00000000"),
    ("footer body length", "0000005f"),
    ("footer body checksum", "0e032885"),
    ("frame checksum", "1b57af49"),
];

/// The digest of the write group that rewrites region 1's live data from the first segment.
const REWRITTEN: Golden = &[
    ("base operation", "04"),
    ("region", "0000000000000001"),
    ("index", "0000000000000000"),
    ("term", "0000000000000000"),
    ("state operation", "03"),
    ("region", "0000000000000001"),
    ("value length", "00000004"),
    ("value", "766f7465"),
    ("rewritten entries operation", "02"),
    ("region", "0000000000000001"),
    ("first index", "0000000000000001"),
    ("term", "0000000000000001"),
    ("count", "00000001"),
    ("entry: length", "0000012c"),
    ("entry: checksum", "34e55eac"),
];

#[test]
fn footer_and_rewrite_encodings_are_stable() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options()).unwrap();
    let entry = |len| LogEntry { term: 1, index: 1, kind: 0, data: Bytes::from(vec![b'x'; len]) };
    for ops in 0..3 {
        let mut batch = LogBatch::new();
        match ops {
            0 => batch.append(1, vec![entry(300)]),
            1 => batch.put_state(1, Bytes::from_static(b"vote")),
            // This batch starts a new segment. It also removes the region, so its data is not live.
            _ => batch.append(2, vec![entry(500)]).remove(2),
        };
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }
    writer.maintain(0).unwrap();
    let first = fs.read(&dir().join("00000000000000000001.log")).unwrap().unwrap();
    assert_eq!(first.len(), 1024);
    assert_golden(&first[1024 - 95 - 48..], FOOTER);

    crate::repeat_while(|| writer.maintain(0).unwrap().more);
    let rewritten = fs.read(&dir().join("00000000000000000004.log")).unwrap().unwrap();
    let digest = 48 + 301;
    assert_golden(&rewritten[digest..digest + 79], REWRITTEN);
}
