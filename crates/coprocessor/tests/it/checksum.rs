//! Tests of checksum requests, against a bitwise CRC-64.

use coprocessor::{Budget, Direction, Error, Result, Source, Unlimited};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use prost::Message;
use proto::tipb::{ChecksumRequest, ChecksumResponse, ChecksumRewriteRule};
use types::{Bytes, KeyRange};

use crate::stored::Pairs;

/// The checksum, the number of pairs and their size in bytes.
type Sums = (u64, u64, u64);

/// A source whose keys are stored in a keyspace.
struct InKeyspace(&'static [u8], Pairs);

impl Source for InKeyspace {
    fn seek(&mut self, range: &KeyRange, direction: Direction, keys_only: bool) -> Result<()> {
        self.1.seek(range, direction, keys_only)
    }

    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        self.1.next()
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        self.1.get(key)
    }

    fn keyspace(&self) -> &[u8] {
        self.0
    }
}

/// Returns `count` pairs whose keys start with `prefix`.
fn pairs(prefix: &[u8], count: u16) -> Pairs {
    let mut pairs = Pairs::default();
    for number in 0..count {
        let value = vec![number as u8; usize::from(number % 300)];
        pairs.all.insert([prefix, &number.to_be_bytes()].concat(), value);
    }
    pairs
}

fn expected(pairs: &Pairs) -> Sums {
    let shift = |crc: u64, _| (crc >> 1) ^ ((crc & 1) * 0xc96c_5795_d787_0f42);
    pairs.all.iter().fold((0, 0, 0), |(checksum, count, bytes), (key, value)| {
        let pair = key.iter().chain(value);
        let crc = !pair.fold(u64::MAX, |crc, byte| (0..8).fold(crc ^ u64::from(*byte), shift));
        (checksum ^ crc, count + 1, bytes + (key.len() + value.len()) as u64)
    })
}

fn rewrite(old_prefix: &'static [u8], new_prefix: &'static [u8]) -> Vec<u8> {
    let old_prefix = Some(old_prefix.into());
    let new_prefix = Some(new_prefix.into());
    let rule = Some(ChecksumRewriteRule { old_prefix, new_prefix });
    ChecksumRequest { scan_on: Some(1), algorithm: Some(0), rule, ..Default::default() }
        .encode_to_vec()
}

fn sums_of(request: &[u8], ranges: &[KeyRange], source: &mut dyn Source) -> Result<Sums> {
    let request = Bytes::copy_from_slice(request);
    let response = coprocessor::checksum(request, ranges, source, &mut Unlimited)?;
    let response = ChecksumResponse::decode(&response[..]).unwrap();
    Ok((response.checksum(), response.total_kvs(), response.total_bytes()))
}

fn sums(request: &[u8], source: &mut dyn Source) -> Result<Sums> {
    sums_of(request, &[KeyRange::all()], source)
}

#[test]
fn one_pair_gives_the_check_value_of_crc64_xz() {
    let mut pairs = Pairs::default();
    assert_eq!(sums(&[], &mut pairs).unwrap(), (0, 0, 0));
    pairs.all.insert(b"1234".to_vec(), b"56789".to_vec());
    assert_eq!(sums(&[], &mut pairs).unwrap(), (0x995d_c9bb_df19_39fa, 1, 9));
}

#[test]
fn checksum_covers_exactly_the_ranges() {
    let mut stored = pairs(b"t", 600);
    let ranges = [KeyRange::new("t", &b"t\0\x07"[..]), KeyRange::new(&b"t\0\x07"[..], "t\x02")];
    assert_eq!(sums_of(&[], &ranges, &mut stored).unwrap(), expected(&pairs(b"t", 512)));
}

#[test]
fn checksum_includes_the_keyspace() {
    let mut stored = InKeyspace(b"x\0\0\x05", pairs(b"t", 50));
    assert_eq!(sums(&[], &mut stored).unwrap(), expected(&pairs(b"x\0\0\x05t", 50)));
}

#[test]
fn rewrite_rule_gives_the_checksum_of_the_original_table() {
    let original = expected(&pairs(b"x\0\0\x01old", 50));
    let mut restored = pairs(b"t", 50);
    assert_eq!(sums(&rewrite(b"x\0\0\x01old", b"t"), &mut restored).unwrap(), original);
    let mut restored = InKeyspace(b"x\0\0\x05", restored);
    assert_eq!(sums(&rewrite(b"x\0\0\x01old", b"x\0\0\x05t"), &mut restored).unwrap(), original);

    let error = sums(&rewrite(b"old", b"t"), &mut restored).unwrap_err();
    assert!(error.to_string().contains("does not start with the rewrite rule's"), "{error}");
}

#[test]
fn unknown_options_are_rejected_by_name() {
    for (request, name) in [
        (&[2 << 3, 2][..], "checksum target 2"),
        (&[3 << 3, 1], "checksum algorithm 1"),
        (&[5 << 3, 0], "ChecksumRequest field 5"),
        (&[4 << 3 | 2, 2, 3 << 3, 0], "ChecksumRewriteRule field 3"),
    ] {
        let error = sums(request, &mut pairs(b"t", 1)).unwrap_err();
        assert_eq!(error.to_string(), format!("{name} is not supported"));
    }
}

#[test]
fn long_scan_stops_at_the_deadline() {
    struct Expired;
    impl Budget for Expired {
        fn check(&mut self, _: usize) -> Result<()> {
            Err(Error::Aborted("deadline exceeded".into()))
        }
    }
    let mut stored = pairs(b"t", 2_000);
    let result = coprocessor::checksum(Bytes::new(), &[KeyRange::all()], &mut stored, &mut Expired);
    assert!(matches!(result, Err(Error::Aborted(_))), "{result:?}");
    assert!(stored.next().unwrap().is_some(), "the scan must stop early");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(105), ..Default::default() })]

    #[test]
    fn corrupt_request_is_rejected_or_counts_every_pair(
        edits in vec(any::<(prop::sample::Index, u8)>(), 1..4),
        len in 1..24_usize,
    ) {
        let mut request = rewrite(b"old", b"t");
        request.truncate(len);
        for (at, byte) in edits {
            *at.get_mut(&mut request) = byte;
        }
        match sums(&request, &mut pairs(b"t", 3)) {
            Ok((_, count, _)) => prop_assert_eq!(count, 3),
            Err(error) => prop_assert!(matches!(error, Error::Invalid(_) | Error::Unsupported(_))),
        }
    }
}
