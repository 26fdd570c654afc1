//! Tests that every message variant round-trips and that invalid messages are rejected.

use proptest::{collection::vec, option, prelude::*};
use proto::internal::raft_message;
use raft::{ConfState, EntryKind, RejectHint, Snapshot, SnapshotMeta};
use types::limits;

use super::*;
use crate::tests::messages::{append, heartbeat};

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn range() -> impl Strategy<Value = KeyRange> {
    (bytes(), bytes()).prop_map(|(start, end)| KeyRange { start, end })
}

fn any_peer() -> impl Strategy<Value = Peer> {
    (any::<u64>(), any::<u64>(), 0..4u8).prop_map(|(id, store, role)| Peer {
        id: PeerId(id),
        store_id: StoreId(store),
        role: PeerRole::from_byte(role).unwrap(),
    })
}

fn epoch() -> impl Strategy<Value = RegionEpoch> {
    (any::<u64>(), any::<u64>()).prop_map(|(conf_ver, version)| RegionEpoch { conf_ver, version })
}

fn region() -> impl Strategy<Value = Region> {
    (any::<u64>(), range(), epoch(), vec(any_peer(), 0..5))
        .prop_map(|(id, range, epoch, peers)| Region { id: RegionId(id), range, epoch, peers })
}

fn entry() -> impl Strategy<Value = Entry> {
    let kind = prop_oneof![Just(EntryKind::Normal), Just(EntryKind::ConfChange)];
    (any::<u64>(), any::<u64>(), kind, bytes()).prop_map(|(term, index, kind, data)| Entry {
        term,
        index,
        kind,
        data,
    })
}

fn snapshot() -> impl Strategy<Value = Snapshot> {
    let ids = || vec(any::<u64>(), 0..4);
    let conf = (ids(), ids(), ids(), ids(), any::<bool>()).prop_map(
        |(voters, voters_outgoing, learners, learners_next, auto_leave)| ConfState {
            voters,
            voters_outgoing,
            learners,
            learners_next,
            auto_leave,
        },
    );
    (any::<u64>(), any::<u64>(), conf, bytes()).prop_map(|(index, term, conf, data)| Snapshot {
        meta: SnapshotMeta { index, term, conf },
        data,
    })
}

/// Generates every Raft message variant. A new variant must be added both to `raft_to_wire` and to
/// this strategy (see [`strategy_covers_every_variant`]).
fn raft_body() -> impl Strategy<Value = MessageBody> {
    let numbers = || (any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>());
    let hint = (any::<u64>(), any::<u64>()).prop_map(|(index, term)| RejectHint { index, term });
    prop_oneof![
        (any::<u64>(), any::<u64>(), vec(entry(), 0..5), any::<u64>()).prop_map(
            |(index, log_term, entries, commit)| MessageBody::Append {
                index,
                log_term,
                entries,
                commit
            }
        ),
        (any::<u64>(), any::<u64>(), option::of(hint)).prop_map(|(index, commit, reject)| {
            MessageBody::AppendResponse { index, commit, reject }
        }),
        (numbers(), any::<bool>()).prop_map(
            |((last_index, last_term, commit, commit_term), transfer)| MessageBody::Vote {
                last_index,
                last_term,
                commit,
                commit_term,
                transfer
            }
        ),
        any::<bool>().prop_map(|granted| MessageBody::VoteResponse { granted }),
        numbers().prop_map(|(last_index, last_term, commit, commit_term)| MessageBody::PreVote {
            last_index,
            last_term,
            commit,
            commit_term
        }),
        any::<bool>().prop_map(|granted| MessageBody::PreVoteResponse { granted }),
        (any::<u64>(), any::<u64>())
            .prop_map(|(index, term)| MessageBody::Committed { index, term }),
        (any::<u64>(), any::<u64>())
            .prop_map(|(commit, round)| MessageBody::Heartbeat { commit, round }),
        any::<u64>().prop_map(|round| MessageBody::HeartbeatResponse { round }),
        snapshot().prop_map(|snapshot| MessageBody::Snapshot(Box::new(snapshot))),
        Just(MessageBody::TimeoutNow),
        any::<u64>().prop_map(|target| MessageBody::TransferLeader { target }),
        any::<u64>().prop_map(|id| MessageBody::ReadIndex { id }),
        any::<u64>().prop_map(|id| MessageBody::Barrier { id }),
        (any::<u64>(), option::of(any::<u64>()))
            .prop_map(|(id, index)| MessageBody::ReadIndexResponse { id, index }),
    ]
}

fn hibernated() -> impl Strategy<Value = HibernateNotice> {
    (any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>()).prop_map(
        |(id, from, to, term, index)| HibernateNotice {
            region_id: RegionId(id),
            from: PeerId(from),
            to: PeerId(to),
            term,
            index,
        },
    )
}

fn resolved() -> impl Strategy<Value = ResolvedRegion> {
    (any::<u64>(), any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(id, term, index, ts)| {
        ResolvedRegion { region_id: RegionId(id), term, index, ts: TimeStamp(ts) }
    })
}

fn exceptions() -> impl Strategy<Value = (TimeStamp, Vec<RegionId>)> {
    (any::<u64>(), vec(any::<u64>(), 0..5))
        .prop_map(|(ts, except)| (TimeStamp(ts), except.into_iter().map(RegionId).collect()))
}

fn merge_point() -> impl Strategy<Value = MergePoint> {
    (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(target, index, last)| MergePoint {
        id: MergeId { target: RegionId(target), index },
        last,
    })
}

fn status() -> impl Strategy<Value = StoreStatus> {
    let fields =
        (0..3usize, any::<[bool; 4]>(), any::<[Option<u64>; 5]>(), vec(any::<u64>(), 0..5));
    fields.prop_map(
        |(
            level,
            flags,
            [write_share, write_floor, write_load, disk_speed, latency_us],
            corrupt,
        )| {
            let [is_backlogged, avoids_leaders, has_light_clients, is_applier_behind] = flags;
            let mut status = StoreStatus::default();
            status.disk_space = [DiskSpace::None, DiskSpace::Low, DiskSpace::Sufficient][level];
            status.is_backlogged = is_backlogged;
            status.avoids_leaders = avoids_leaders;
            status.has_light_clients = has_light_clients;
            status.is_applier_behind = is_applier_behind;
            status.write_share = write_share;
            status.write_floor = write_floor;
            status.write_load = write_load;
            status.disk_speed = disk_speed;
            status.fsync_latency = std::time::Duration::from_micros(latency_us.unwrap_or(0));
            status.corrupt_regions = corrupt.into_iter().map(RegionId).collect();
            status
        },
    )
}

fn renewal() -> impl Strategy<Value = Renewal> {
    let pledges = vec((any::<u64>().prop_map(RegionId), any::<Option<u64>>()), 0..5);
    (any::<(u64, u64, Option<u64>)>(), pledges).prop_map(
        |((sequence, tick, returned_tick), pledges)| Renewal {
            sequence,
            tick,
            returned_tick,
            pledges,
        },
    )
}

fn echo() -> impl Strategy<Value = Echo> {
    any::<[u64; 3]>().prop_map(|[tick, log_mark, witnessed_mark]| Echo {
        tick,
        log_mark,
        witnessed_mark,
    })
}

fn any_message() -> impl Strategy<Value = StoreMessage> {
    let raft = (any::<u64>(), any::<u64>(), any::<u64>(), raft_body())
        .prop_map(|(from, to, term, body)| Message { from, to, term, body })
        .boxed();
    let body = prop_oneof![
        1 => Just(StoreBody::CheckStalePeer),
        1 => Just(StoreBody::Wake),
        1 => Just(StoreBody::Ping),
        1 => renewal().prop_map(StoreBody::Renew),
        1 => echo().prop_map(StoreBody::Echo),
        1 => echo().prop_map(StoreBody::EchoResponse),
        1 => status().prop_map(StoreBody::Status),
        1 => vec(hibernated(), 0..5).prop_map(|regions| StoreBody::Hibernate { regions }),
        1 => region().prop_map(|region| StoreBody::PeerRemoved { region }),
        1 => (raft.clone(), any::<u64>())
            .prop_map(|(message, ts)| StoreBody::ReadAt { message, ts: TimeStamp(ts) }),
        1 => (any::<u64>(), vec(resolved(), 0..5))
            .prop_map(|(ts, regions)| StoreBody::CheckLeader { ts: TimeStamp(ts), regions }),
        1 => exceptions().prop_map(|(ts, except)| StoreBody::CheckLeaderResponse { ts, except }),
        1 => exceptions().prop_map(|(ts, except)| StoreBody::Resolved { ts, except }),
        1 => merge_point().prop_map(StoreBody::CheckMerge),
        1 => merge_point().prop_map(StoreBody::CheckMergeResponse),
        14 => (raft, range()).prop_map(|(message, range)| StoreBody::Raft { message, range }),
    ];

    (any::<u64>(), any_peer(), any_peer(), epoch(), any::<u32>(), body).prop_map(
        |(region_id, from, to, epoch, promise_ticks, body)| StoreMessage {
            region_id: RegionId(region_id),
            from,
            to,
            epoch,
            promise_ticks,
            body,
        },
    )
}

fn payload(messages: &[StoreMessage]) -> Bytes {
    let mut payload = Vec::new();
    for message in messages.iter().cloned() {
        put(message, &mut payload);
    }
    payload.into()
}

/// Returns appends and acknowledgements, about half of which fit the compact layout.
fn replication_message() -> impl Strategy<Value = StoreMessage> {
    let number = prop_oneof![50 => 0..1u64 << 32, 1 => 1u64 << 32..1 << 33];
    (vec(number, 11), vec(bytes(), 0..3), any_peer(), 0..12).prop_map(|(n, data, other, oddity)| {
        let (term, index, commit) = (n[0], n[1], n[2]);
        let kind = if oddity == 0 { EntryKind::ConfChange } else { EntryKind::Normal };
        let entry =
            |(data, index)| Entry { term: term + u64::from(oddity == 1), index, kind, data };
        let entries: Vec<Entry> = data.into_iter().zip(index + 1..).map(entry).collect();
        let body = if entries.is_empty() && oddity != 2 {
            let reject = (oddity == 3).then_some(RejectHint { index, term });
            MessageBody::AppendResponse { index, commit, reject }
        } else {
            MessageBody::Append { index, log_term: n[3], entries, commit }
        };

        let range = if oddity == 4 { KeyRange::new("a", "") } else { KeyRange::all() };
        StoreMessage {
            region_id: RegionId(n[4]),
            from: peer(n[5], n[6], 0).unwrap(),
            to: Peer { id: PeerId(n[7]), store_id: StoreId(n[8]), ..other },
            epoch: RegionEpoch { conf_ver: n[9], version: n[10] },
            promise_ticks: 8,
            body: StoreBody::Raft { message: Message { from: n[5], to: n[7], term, body }, range },
        }
    })
}

proptest! {
    #[test]
    fn compact_messages_round_trip(sent in vec(prop_oneof![replication_message(), any_message()], 1..8)) {
        let mut payload = Vec::new();
        put_batch(&mut sent.clone(), &mut payload, &Counters::default());
        let payload = Bytes::from(payload);
        prop_assert!(payload.len() <= sent.iter().map(weight).sum());
        prop_assert!(messages(payload.slice(..payload.len() - 1)).is_err());
        prop_assert_eq!(messages(payload).unwrap(), sent);
    }

    #[test]
    fn messages_round_trip(sent in vec(any_message(), 0..8)) {
        prop_assert_eq!(messages(payload(&sent)).unwrap(), sent.clone());
        for expected in sent {
            let encoded = Bytes::from(to_wire(expected.clone()).encode_to_vec());
            prop_assert_eq!(message(encoded).unwrap(), expected);
        }
    }

    #[test]
    fn weight_bounds_encoded_size(message in any_message()) {
        prop_assert!(payload(std::slice::from_ref(&message)).len() <= weight(&message));
    }

    #[test]
    fn decoding_garbage_does_not_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = messages(Bytes::from(bytes.clone()));
        let _ = message(Bytes::from(bytes));
    }

    #[test]
    fn corruption_fails_checksum_and_does_not_panic(
        sent in vec(any_message(), 1..4),
        at in any::<prop::sample::Index>(),
        flip in 1..=255u8,
    ) {
        let intact = payload(&sent);
        let mut bytes = intact.to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        let _ = messages(Bytes::from(bytes.clone()));
        prop_assert!(check(&bytes, crc32c::crc32c(&intact)).is_err());
        let _ = messages(intact.slice(..at));
    }
}

#[test]
fn strategy_covers_every_variant() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let generated: std::collections::BTreeSet<&str> =
        (0..1000).map(|_| raft_body().new_tree(&mut runner).unwrap().current().name()).collect();
    assert_eq!(generated.len(), 15);
}

/// Encodes and decodes `sent`, and returns true if the first message's entry data is still a slice
/// of the payload.
fn stays_in_payload(sent: &[StoreMessage]) -> bool {
    let payload = payload(sent);
    let received = messages(payload.clone()).unwrap();
    assert_eq!(received, sent);
    let StoreBody::Raft { message, .. } = &received[0].body else {
        panic!("expected a Raft message")
    };
    let MessageBody::Append { entries, .. } = &message.body else { panic!("expected an append") };
    payload.as_ptr_range().contains(&entries[0].data.as_ptr())
}

#[test]
fn entries_are_zero_copy_only_if_most_of_payload() {
    let large = append(1, StoreId(2), Bytes::from(vec![7; 10_000]));
    let small = append(1, StoreId(2), Bytes::from(vec![7; 300]));
    let beats = |count| (0..count).map(|region| heartbeat(region, StoreId(2)));
    assert!(stays_in_payload(std::slice::from_ref(&large)));
    assert!(stays_in_payload(&vec![small.clone(); 100]));
    assert!(
        !stays_in_payload(std::slice::from_ref(&small)),
        "a small entry should not keep the read buffer alive"
    );
    let many: Vec<StoreMessage> = [large].into_iter().chain(beats(1000)).collect();
    assert!(!stays_in_payload(&many));
    let many: Vec<StoreMessage> = [small].into_iter().chain(beats(1000)).collect();
    assert!(!stays_in_payload(&many));
}

#[test]
fn rejects_invalid_messages() {
    let good = || {
        to_wire(StoreMessage {
            region_id: RegionId(1),
            from: Peer::default(),
            to: Peer::default(),
            epoch: RegionEpoch::FIRST,
            promise_ticks: 8,
            body: StoreBody::PeerRemoved {
                region: Region { peers: vec![Peer::default()], ..Region::default() },
            },
        })
    };

    #[track_caller]
    fn assert_rejected(message: wire::StoreMessage, field: &'static str) {
        assert_eq!(from_wire(message), Err(WireError::Invalid(field)));
    }

    let with = |tamper: fn(&mut wire::StoreMessage)| {
        let mut message = good();
        tamper(&mut message);
        message
    };

    assert!(from_wire(good()).is_ok());
    assert_rejected(wire::StoreMessage::default(), "message body");
    assert_rejected(with(|message| message.from_role = 4), "peer role");
    assert_rejected(with(|message| message.to_role = -1), "peer role");
    assert_rejected(
        with(|message| message.body = Some(store_message::Body::Gone(wire::Gone::default()))),
        "region",
    );
    assert_rejected(
        with(|message| {
            message.body = Some(store_message::Body::Raft(wire::RaftMessage::default()));
        }),
        "Raft message body",
    );

    let raft = |body| {
        let mut message = good();
        let raft = wire::RaftMessage { body: Some(body), ..wire::RaftMessage::default() };
        message.body = Some(store_message::Body::Raft(raft));
        message
    };
    let append = |entry| {
        raft_message::Body::Append(wire::Append { entries: vec![entry], ..wire::Append::default() })
    };
    let kind = wire::Entry { kind: 2, ..wire::Entry::default() };
    assert_rejected(raft(append(kind)), "Raft entry kind");
    let data = Bytes::from(vec![0; limits::ENTRY_BYTES_MAX + 1]);
    let large = wire::Entry { data, ..wire::Entry::default() };
    assert_rejected(raft(append(large)), "Raft entry length");
    let snapshot = raft_message::Body::Snapshot(wire::RaftSnapshot::default());
    assert_rejected(raft(snapshot), "snapshot conf state");

    let mut region = good();
    if let Some(store_message::Body::Gone(gone)) = &mut region.body {
        gone.region.as_mut().unwrap().peers[0].role = -1;
    }
    assert_rejected(region, "peer role");
}

#[test]
fn compact_layout_is_stable() {
    let numbers: [u32; 14] = [9, 11, 1, 12, 2, 3, 4, 8, 7, 5, 6, 4, 1, 2];
    let golden = [&[0, 0, 1], numbers.map(u32::to_le_bytes).as_flattened(), b"hi"].concat();

    let entries = vec![Entry { term: 7, index: 6, kind: EntryKind::Normal, data: "hi".into() }];
    let body = MessageBody::Append { index: 5, log_term: 6, entries, commit: 4 };
    let message = Message { from: 11, to: 12, term: 7, body };
    let sent = StoreMessage {
        region_id: RegionId(9),
        from: peer(11, 1, 0).unwrap(),
        to: peer(12, 2, 1).unwrap(),
        epoch: RegionEpoch { conf_ver: 3, version: 4 },
        promise_ticks: 8,
        body: StoreBody::Raft { message, range: KeyRange::all() },
    };

    let mut payload = Vec::new();
    assert!(compact::put(&sent, &mut payload));
    assert_eq!(payload, golden);
}
