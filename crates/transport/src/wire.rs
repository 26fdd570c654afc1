//! Protobuf encoding and decoding of the messages between stores.
//!
//! A matching checksum does not make the input trusted. The decoder rejects anything that a store
//! of this version would not send. It never panics and never substitutes defaults for invalid
//! values.
//!
//! Decoded keys and entry data are zero-copy slices of the receive buffer, and each slice keeps the
//! whole buffer alive. Entries stay in the Raft log cache for a long time, so they are copied out
//! if the buffer consists mostly of other data.
//!
//! A payload is a sequence of length-prefixed or [`compact`] messages. Each message is validated before the next
//! is decoded, so a corrupt payload can cause allocations for at most one invalid message.

mod compact;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use proto::{
    internal::{self as wire, store_message},
    metapb,
};
use raft::{Entry, Message, MessageBody};
use raftstore::{
    MergeId, MergePoint, StoreMessage,
    message::{
        Echo, HibernateNotice, MessageBody as StoreBody, Renewal, ResolvedRegion, StoreStatus,
    },
    store::DiskSpace,
};
use rpc::convert::{
    self,
    raft_message::{raft_from_wire, raft_to_wire},
};
use types::{KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId, TimeStamp};

use crate::{Counter, Counters, outbox::RETAINED_CAPACITY};

pub(crate) use rpc::convert::raft_message::WireError;

/// The protocol version. Streams with any other version are rejected.
pub(crate) const VERSION: u32 = 3;

/// An upper bound on the size of a batch, excluding its largest message.
pub(crate) const BATCH_OVERHEAD: usize = 3 * types::limits::TRANSPORT_BATCH_BYTES;

/// Entries are always copied out of a payload that is smaller than this size. A connection's read
/// buffer is at least 8 KiB, so a slice of a smaller payload would keep unrelated bytes alive.
const ZERO_COPY_PAYLOAD_MIN: usize = 8 << 10;

type Result<T, E = WireError> = std::result::Result<T, E>;

/// Verifies `bytes` against the CRC32C checksum that the sender computed.
pub(crate) fn check(bytes: &[u8], sent: u32) -> Result<()> {
    match crc32c::crc32c(bytes) {
        computed if computed == sent => Ok(()),
        computed => Err(WireError::Checksum { sent, computed }),
    }
}

/// An upper bound on the encoded size of one peer.
const PEER_BYTES: usize = 40;

/// Returns the size of a message for queue accounting. The result is an upper bound on the encoded
/// size, and approximates the size in memory.
#[inline]
pub(crate) fn weight(message: &StoreMessage) -> usize {
    const FIXED: usize = 256;
    const HIBERNATED: usize = 64;
    const RESOLVED: usize = 48;
    const PLEDGE: usize = 24;
    const REGION_ID: usize = 10;

    FIXED
        + match &message.body {
            StoreBody::CheckStalePeer
            | StoreBody::Wake
            | StoreBody::Ping
            | StoreBody::Echo(_)
            | StoreBody::EchoResponse(_)
            | StoreBody::CheckMerge(_)
            | StoreBody::CheckMergeResponse(_) => 0,
            StoreBody::Renew(renewal) => renewal.pledges.len() * PLEDGE,
            StoreBody::Status(status) => status.corrupt_regions.len() * REGION_ID,
            StoreBody::Hibernate { regions } => regions.len() * HIBERNATED,
            StoreBody::ReadAt { message, .. } => raft_bytes(&message.body),
            StoreBody::CheckLeader { regions, .. } => regions.len() * RESOLVED,
            StoreBody::CheckLeaderResponse { except, .. } | StoreBody::Resolved { except, .. } => {
                except.len() * REGION_ID
            }
            StoreBody::PeerRemoved { region } => {
                range_bytes(&region.range) + region.peers.len() * PEER_BYTES
            }
            StoreBody::Raft { message, range } => range_bytes(range) + raft_bytes(&message.body),
        }
}

/// Returns the size of a Raft message's variable-length fields.
fn raft_bytes(body: &MessageBody) -> usize {
    match body {
        MessageBody::Append { entries, .. } => entries.iter().map(Entry::cost).sum(),
        MessageBody::Snapshot(snapshot) => {
            snapshot.data.len() + snapshot.meta.conf.members().len() * PEER_BYTES
        }
        _ => 0,
    }
}

fn range_bytes(range: &KeyRange) -> usize {
    range.start.len() + range.end.len()
}

/// Encodes a message and appends it to `payload`.
pub(crate) fn put(message: StoreMessage, payload: &mut Vec<u8>) {
    to_wire(message).encode_length_delimited(payload).expect("encoding into a Vec cannot fail");
}

/// Moves `messages` to the end of `payload`, and counts them as a sent batch.
pub(crate) fn put_batch(
    messages: &mut Vec<StoreMessage>,
    payload: &mut Vec<u8>,
    counters: &Counters,
) {
    counters.add(Counter::Sent, messages.len() as u64);
    let start = payload.len();
    payload.reserve(messages.iter().map(weight).sum());
    for message in messages.iter_mut() {
        if !compact::put(message, payload) {
            let body = std::mem::replace(&mut message.body, StoreBody::Ping);
            put(StoreMessage { body, ..*message }, payload);
        }
    }
    messages.clear();
    messages.shrink_to(RETAINED_CAPACITY);

    counters.add(Counter::SentBatches, 1);
    counters.add(Counter::SentBytes, (payload.len() - start) as u64);
}

/// Decodes all messages in a payload, in order.
///
/// # Errors
/// Returns an error if any message is invalid. The whole payload must then be discarded.
pub(crate) fn messages(mut payload: Bytes) -> Result<Vec<StoreMessage>> {
    let bytes = payload.len();
    let mut messages = Vec::with_capacity((bytes / 128).min(RETAINED_CAPACITY) + 1);
    while let Some(&first) = payload.first() {
        if first == compact::MARKER {
            messages.push(compact::take(&mut payload)?);
        } else {
            messages.push(from_wire(wire::StoreMessage::decode_length_delimited(&mut payload)?)?);
        }
    }
    detach_entries(&mut messages, bytes);
    Ok(messages)
}

/// Copies entry data out of the payload, so that one small long-lived entry cannot keep a megabyte
/// of heartbeats in memory. Skips the copy if the payload is large and consists mostly of entries,
/// because those are all released at about the same time.
fn detach_entries(messages: &mut [StoreMessage], payload_bytes: usize) {
    let data: usize = entries(messages).map(|entry| entry.data.len()).sum();
    let is_mostly_entries = payload_bytes >= ZERO_COPY_PAYLOAD_MIN && payload_bytes <= 2 * data;
    if !is_mostly_entries && data > 0 {
        let mut copy = BytesMut::with_capacity(data);
        for entry in entries(messages) {
            copy.extend_from_slice(&entry.data);
            entry.data = copy.split().freeze();
        }
    }
}

fn entries(messages: &mut [StoreMessage]) -> impl Iterator<Item = &mut Entry> {
    messages.iter_mut().flat_map(|message| match &mut message.body {
        StoreBody::Raft {
            message: Message { body: MessageBody::Append { entries, .. }, .. },
            ..
        } => entries.as_mut_slice(),
        _ => &mut [],
    })
}

/// Decodes a single message without a length prefix.
///
/// # Errors
/// Returns an error if the message is invalid.
pub(crate) fn message(bytes: Bytes) -> Result<StoreMessage> {
    from_wire(wire::StoreMessage::decode(bytes)?)
}

pub(crate) fn to_wire(message: StoreMessage) -> wire::StoreMessage {
    let StoreMessage { region_id, from, to, epoch, promise_ticks, body } = message;
    let body = match body {
        StoreBody::Raft { message, range } => {
            store_message::Body::Raft(raft_to_wire(message, range))
        }
        StoreBody::CheckStalePeer => store_message::Body::AmIMember(wire::Nothing {}),
        StoreBody::Hibernate { regions } => store_message::Body::Sleep(wire::Sleep {
            regions: regions.into_iter().map(hibernated_to_wire).collect(),
        }),
        StoreBody::Wake => store_message::Body::Wake(wire::Nothing {}),
        StoreBody::Ping => store_message::Body::Ping(wire::Ping::default()),
        StoreBody::Renew(renewal) => {
            let renewal = Some(renewal_to_wire(renewal));
            store_message::Body::Ping(wire::Ping { renewal, ..Default::default() })
        }
        StoreBody::Echo(Echo { tick, log_mark, witnessed_mark }) => {
            store_message::Body::Ping(wire::Ping {
                echo: Some(tick),
                log_mark,
                witnessed_mark,
                ..Default::default()
            })
        }
        StoreBody::EchoResponse(Echo { tick, log_mark, witnessed_mark }) => {
            store_message::Body::Ping(wire::Ping {
                echo_response: Some(tick),
                log_mark,
                witnessed_mark,
                ..Default::default()
            })
        }
        StoreBody::Status(status) => {
            let status = Some(status_to_wire(&status));
            store_message::Body::Ping(wire::Ping { status, ..Default::default() })
        }
        StoreBody::PeerRemoved { region } => store_message::Body::Gone(wire::Gone {
            region: Some(convert::region_to_proto(&region)),
        }),
        StoreBody::ReadAt { message, ts } => store_message::Body::ReadAt(wire::ReadAt {
            raft: Some(raft_to_wire(message, KeyRange::all())),
            ts: ts.0,
        }),
        StoreBody::CheckMerge(point) => store_message::Body::CheckMerge(point_to_wire(point)),
        StoreBody::CheckMergeResponse(point) => {
            store_message::Body::CheckMergeResponse(point_to_wire(point))
        }
        StoreBody::CheckLeader { ts, regions } => store_message::Body::Resolve(wire::Resolve {
            ts: ts.0,
            regions: regions.into_iter().map(resolved_to_wire).collect(),
        }),
        StoreBody::CheckLeaderResponse { ts, except } => {
            store_message::Body::Agree(exceptions_to_wire(ts, &except))
        }
        StoreBody::Resolved { ts, except } => {
            store_message::Body::Resolved(exceptions_to_wire(ts, &except))
        }
    };

    wire::StoreMessage {
        region_id: region_id.0,
        from_peer: from.id.0,
        from_store: from.store_id.0,
        from_role: from.role.to_byte().into(),
        to_peer: to.id.0,
        to_store: to.store_id.0,
        to_role: to.role.to_byte().into(),
        conf_ver: epoch.conf_ver,
        version: epoch.version,
        promise_ticks,
        body: Some(body),
    }
}

fn hibernated_to_wire(hibernated: HibernateNotice) -> wire::Asleep {
    let HibernateNotice { region_id, from, to, term, index } = hibernated;
    wire::Asleep { region_id: region_id.0, from_peer: from.0, to_peer: to.0, term, index }
}

fn renewal_to_wire(renewal: Renewal) -> wire::Renewal {
    let Renewal { sequence, tick, returned_tick, pledges } = renewal;
    let pledges = pledges.into_iter().map(|(id, term)| wire::Pledge { region_id: id.0, term });
    wire::Renewal { sequence, tick, returned_tick, pledges: pledges.collect() }
}

fn renewal_from_wire(renewal: wire::Renewal) -> Renewal {
    let wire::Renewal { sequence, tick, returned_tick, pledges } = renewal;
    let pledges = pledges.into_iter().map(|pledge| (RegionId(pledge.region_id), pledge.term));
    Renewal { sequence, tick, returned_tick, pledges: pledges.collect() }
}

fn status_to_wire(status: &StoreStatus) -> wire::PingStatus {
    wire::PingStatus {
        is_low_on_space: status.disk_space <= DiskSpace::Low,
        is_out_of_space: status.disk_space == DiskSpace::None,
        is_backlogged: status.is_backlogged,
        avoids_leaders: status.avoids_leaders,
        has_light_clients: status.has_light_clients,
        is_applier_behind: status.is_applier_behind,
        write_share: status.write_share,
        write_floor: status.write_floor,
        write_load: status.write_load,
        disk_speed: status.disk_speed,
        fsync_latency_us: u64::try_from(status.fsync_latency.as_micros()).unwrap_or(u64::MAX),
        corrupt_region_ids: status.corrupt_regions.iter().map(|id| id.0).collect(),
    }
}

fn status_from_wire(sent: wire::PingStatus) -> StoreStatus {
    let mut status = StoreStatus::default();
    if sent.is_out_of_space {
        status.disk_space = DiskSpace::None;
    } else if sent.is_low_on_space {
        status.disk_space = DiskSpace::Low;
    }
    status.is_backlogged = sent.is_backlogged;
    status.avoids_leaders = sent.avoids_leaders;
    status.has_light_clients = sent.has_light_clients;
    status.is_applier_behind = sent.is_applier_behind;
    status.write_share = sent.write_share;
    status.write_floor = sent.write_floor;
    status.write_load = sent.write_load;
    status.disk_speed = sent.disk_speed;
    status.fsync_latency = std::time::Duration::from_micros(sent.fsync_latency_us);
    status.corrupt_regions = sent.corrupt_region_ids.into_iter().map(RegionId).collect();
    status
}

fn hibernated_from_wire(hibernated: wire::Asleep) -> HibernateNotice {
    let wire::Asleep { region_id, from_peer, to_peer, term, index } = hibernated;
    HibernateNotice {
        region_id: RegionId(region_id),
        from: PeerId(from_peer),
        to: PeerId(to_peer),
        term,
        index,
    }
}

fn point_to_wire(MergePoint { id, last }: MergePoint) -> wire::MergePoint {
    wire::MergePoint { target_region_id: id.target.0, begin_index: id.index, last_index: last }
}

fn point_from_wire(point: wire::MergePoint) -> MergePoint {
    let id = MergeId { target: RegionId(point.target_region_id), index: point.begin_index };
    MergePoint { id, last: point.last_index }
}

fn resolved_to_wire(resolved: ResolvedRegion) -> wire::ResolvedRegion {
    let ResolvedRegion { region_id, term, index, ts } = resolved;
    wire::ResolvedRegion { region_id: region_id.0, term, index, ts: ts.0 }
}

fn exceptions_to_wire(ts: TimeStamp, except: &[RegionId]) -> wire::Exceptions {
    wire::Exceptions { ts: ts.0, region_ids: except.iter().map(|id| id.0).collect() }
}

fn exceptions_from_wire(exceptions: wire::Exceptions) -> (TimeStamp, Vec<RegionId>) {
    let except = exceptions.region_ids.into_iter().map(RegionId).collect();
    (TimeStamp(exceptions.ts), except)
}

fn from_wire(message: wire::StoreMessage) -> Result<StoreMessage> {
    let body = match message.body.ok_or(WireError::Invalid("message body"))? {
        store_message::Body::Raft(raft) => {
            let (message, range) = raft_from_wire(raft)?;
            StoreBody::Raft { message, range }
        }
        store_message::Body::AmIMember(_) => StoreBody::CheckStalePeer,
        store_message::Body::Sleep(wire::Sleep { regions }) => StoreBody::Hibernate {
            regions: regions.into_iter().map(hibernated_from_wire).collect(),
        },
        store_message::Body::Wake(_) => StoreBody::Wake,
        store_message::Body::Ping(wire::Ping {
            echo: Some(tick),
            log_mark,
            witnessed_mark,
            ..
        }) => StoreBody::Echo(Echo { tick, log_mark, witnessed_mark }),
        store_message::Body::Ping(wire::Ping {
            echo_response: Some(tick),
            log_mark,
            witnessed_mark,
            ..
        }) => StoreBody::EchoResponse(Echo { tick, log_mark, witnessed_mark }),
        store_message::Body::Ping(wire::Ping { renewal: Some(renewal), .. }) => {
            StoreBody::Renew(renewal_from_wire(renewal))
        }
        store_message::Body::Ping(wire::Ping { status, .. }) => {
            status.map(status_from_wire).map_or(StoreBody::Ping, StoreBody::Status)
        }
        store_message::Body::Gone(wire::Gone { region }) => {
            let region = region.ok_or(WireError::Invalid("region"))?;
            StoreBody::PeerRemoved { region: region_from_wire(region)? }
        }
        store_message::Body::ReadAt(wire::ReadAt { raft, ts }) => {
            let raft = raft.ok_or(WireError::Invalid("Raft message in a ReadAt message"))?;
            let (message, _) = raft_from_wire(raft)?;
            StoreBody::ReadAt { message, ts: TimeStamp(ts) }
        }
        store_message::Body::Resolve(wire::Resolve { ts, regions }) => {
            let resolved = |region: wire::ResolvedRegion| ResolvedRegion {
                region_id: RegionId(region.region_id),
                term: region.term,
                index: region.index,
                ts: TimeStamp(region.ts),
            };
            let regions = regions.into_iter().map(resolved).collect();
            StoreBody::CheckLeader { ts: TimeStamp(ts), regions }
        }
        store_message::Body::CheckMerge(point) => StoreBody::CheckMerge(point_from_wire(point)),
        store_message::Body::CheckMergeResponse(point) => {
            StoreBody::CheckMergeResponse(point_from_wire(point))
        }
        store_message::Body::Agree(exceptions) => {
            let (ts, except) = exceptions_from_wire(exceptions);
            StoreBody::CheckLeaderResponse { ts, except }
        }
        store_message::Body::Resolved(exceptions) => {
            let (ts, except) = exceptions_from_wire(exceptions);
            StoreBody::Resolved { ts, except }
        }
    };

    Ok(StoreMessage {
        region_id: RegionId(message.region_id),
        from: peer(message.from_peer, message.from_store, message.from_role)?,
        to: peer(message.to_peer, message.to_store, message.to_role)?,
        epoch: RegionEpoch { conf_ver: message.conf_ver, version: message.version },
        promise_ticks: message.promise_ticks,
        body,
    })
}

fn peer(id: u64, store: u64, role: i32) -> Result<Peer> {
    Ok(Peer { id: PeerId(id), store_id: StoreId(store), role: peer_role(role)? })
}

/// Decodes a peer role. An unknown role is rejected, because a default role could make the receiver
/// and the sender disagree about the region's membership.
fn peer_role(role: i32) -> Result<PeerRole> {
    let role = u8::try_from(role).ok().and_then(PeerRole::from_byte);
    role.ok_or(WireError::Invalid("peer role"))
}

fn region_from_wire(region: metapb::Region) -> Result<Region> {
    for member in &region.peers {
        peer_role(member.role)?;
    }
    match region.region_epoch {
        Some(_) => Ok(convert::region(region)),
        None => Err(WireError::Invalid("region epoch")),
    }
}

#[cfg(test)]
mod tests;
