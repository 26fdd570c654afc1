//! Tests the encoding of the etcd records, their replay, and their handling of corruption.

use std::sync::Arc;

use runtime::Rng;
use scheduler::{
    Record, Scheduler,
    etcd::{Change, Delete, Event, KeyValue, Keys, Mutation, Op, Put, Range},
};
use types::{
    Bytes,
    codec::{Reader, Writer},
};

use super::{START, run, scheduler};

fn encode(records: &[Record]) -> Vec<u8> {
    let mut out = Writer::new();
    for record in records {
        record.encode_into(&mut out);
    }
    out.finish()
}

fn decode(bytes: &[u8]) -> Option<Vec<Record>> {
    let mut reader = Reader::new(bytes);
    let mut records = Vec::new();
    while reader.remaining() > 0 {
        records.push(Record::decode(&mut reader).ok()?);
    }
    Some(records)
}

/// Clusters have these bytes on disk, so an encoding must never change.
#[test]
fn records_match_golden_encoding() {
    let key = Bytes::from("k");
    let value = Bytes::from("v");
    let mutations = vec![
        Mutation::Put { key: key.clone(), value: Some(value.clone()), lease: 7 },
        Mutation::Put { key: key.clone(), value: None, lease: 0 },
        Mutation::Delete(Keys::with_prefix(b"a")),
    ];

    let kv = KeyValue { key, value, create_revision: 2, mod_revision: 3, version: 4, lease: 5 };
    let kv = Arc::new(kv);
    let pair = "00000001 6b 00000001 76 0000000000000002 0000000000000003 0000000000000004 \
                0000000000000005";
    let event = |prev_kv| Change::RestoreEvent(Event { kv: kv.clone(), prev_kv });

    for (change, golden) in [
        (
            Change::Write { revision: 2, mutations },
            "01 0000000000000002 00000003 01 00000001 6b 00000001 76 0000000000000007 \
             02 00000001 6b 0000000000000000 03 00000001 61 00000001 62",
        ),
        (
            Change::Grant { id: 7, ttl_seconds: 9, owner: None },
            "02 0000000000000007 0000000000000009 00",
        ),
        (
            Change::Grant { id: 7, ttl_seconds: 9, owner: Some("a".into()) },
            "02 0000000000000007 0000000000000009 01 00000001 61",
        ),
        (Change::Revoke { id: 7 }, "03 0000000000000007"),
        (Change::Compact { revision: 2 }, "04 0000000000000002"),
        (Change::Skip { revision: 2 }, "05 0000000000000002"),
        (Change::RestoreCompacted { revision: -1 }, "06 ffffffffffffffff"),
        (Change::RestoreKey(kv.clone()), &format!("07 {pair}")),
        (event(None), &format!("08 {pair} 00")),
        (event(Some(kv.clone())), &format!("08 {pair} 01 {pair}")),
    ] {
        let records = vec![Record::Etcd(change)];
        let encoded = encode(&records);
        let hex = hex::encode(&encoded);
        assert_eq!(hex, format!("15{}", golden.replace(' ', "")));
        assert!((1..encoded.len()).all(|len| decode(&encoded[..len]).is_none()));
        assert_eq!(decode(&encoded), Some(records));
    }
}

/// Makes a random request on a few keys and leases.
fn request(scheduler: &mut Scheduler, rng: &mut Rng) {
    let lease = rng.range(0..4).cast_signed();
    let revision = scheduler.etcd_revision() - rng.range(0..8).cast_signed();
    let key = |rng: &mut Rng| Bytes::from(vec![b'a' + rng.range(0..6) as u8]);
    let keys = |rng: &mut Rng| Keys { start: key(rng), end: key(rng) };
    let op = |rng: &mut Rng| match rng.range(0..5) {
        0 => Op::Delete(Delete { keys: keys(rng), prev_kv: true }),
        1 => Op::Range(Range { revision: Some(revision), ..Range::new(keys(rng)) }),
        _ => Op::Put(Put {
            key: key(rng),
            value: rng.chance(0.8).then(|| key(rng)),
            lease: rng.chance(0.8).then_some(lease),
            prev_kv: true,
        }),
    };

    match rng.range(0..10) {
        0 | 1 => drop(scheduler.etcd_grant(START, Some("app"), lease, 5)),
        2 => drop(scheduler.etcd_revoke(START, None, lease)),
        3 => drop(scheduler.etcd_compact(START, revision)),
        4 => drop(scheduler.etcd_changes(START, revision)),
        _ => drop(run(scheduler, (0..rng.range(1..4)).map(|_| op(rng)).collect::<Vec<_>>())),
    }
}

/// Returns a scheduler after random requests, and its files: a snapshot and the log after it.
fn random_history(rng: &mut Rng) -> (Scheduler, Vec<u8>) {
    let mut scheduler = scheduler();
    for _ in 0..rng.range(0..30) {
        request(&mut scheduler, rng);
    }
    scheduler.take_outbox();
    let mut records = scheduler.snapshot();
    for _ in 0..rng.range(0..30) {
        request(&mut scheduler, rng);
    }
    records.extend(scheduler.take_outbox());
    (scheduler, encode(&records))
}

#[test]
fn snapshot_and_log_reproduce_the_state() {
    for seed in 0..300 {
        let (scheduler, bytes) = random_history(&mut Rng::new(seed));
        let recovered = Scheduler::recover(decode(&bytes).unwrap(), scheduler.position()).unwrap();
        assert_eq!(recovered.snapshot(), scheduler.snapshot(), "seed {seed}");
    }
}

/// Corrupt records must either be rejected, or give a state that serves requests and reloads.
#[test]
fn corrupt_records_cause_no_panic() {
    let header_len = encode(&scheduler().snapshot()).len();
    let mut accepted = 0;
    let mut rejected = 0;

    for seed in 0..3000 {
        let rng = &mut Rng::new(seed);
        let (scheduler, mut bytes) = random_history(rng);
        if bytes.len() == header_len {
            continue;
        }

        for _ in 0..rng.range(1..4) {
            let at = rng.range(header_len as u64..bytes.len() as u64) as usize;
            bytes[at] = [0, 1, 0x7f, 0x80, 0xff, rng.u64() as u8][rng.range(0..6) as usize];
        }

        let recovered = decode(&bytes).map(|found| Scheduler::recover(found, scheduler.position()));
        let Some(Ok(mut recovered)) = recovered else {
            rejected += 1;
            continue;
        };
        accepted += 1;

        for _ in 0..20 {
            request(&mut recovered, rng);
        }
        let reloaded = Scheduler::recover(recovered.snapshot(), recovered.position());
        assert_eq!(reloaded.map(|state| state.snapshot()), Ok(recovered.snapshot()), "seed {seed}");
    }

    assert!(accepted > 100 && rejected > 100, "{accepted} accepted, {rejected} rejected");
}
