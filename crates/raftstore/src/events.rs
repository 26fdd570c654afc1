//! The inputs that a driver feeds to a [`Store`](crate::Store), and the outputs that the driver must perform.

use raft_log::Ticket;
use types::{
    Bytes, KeyRange, PeerId, Region, RegionEpoch, RegionError, RegionId, StoreId, TimeStamp,
};

use crate::{
    apply::{Applied, Task},
    message::StoreMessage,
    peer::view::{Lease, PeerView},
    report::RegionReport,
    request::{DiskRoom, Request, Response, Token},
    snapshot::Descriptor,
    split_check::{SplitCheck, SplitJob},
    state::ApplyState,
};

/// What a store is told.
#[derive(Debug)]
pub enum Input<A> {
    /// A tick of the owner's clock has passed.
    Tick,
    /// More time has passed than ticks are going to say: the owner was stopped for a while.
    TimeLost,
    /// A message of another store. Of a snapshot, after its file has arrived.
    Message(Box<StoreMessage>),
    /// A client wants something.
    Request(Request),
    /// The log is durable up to here.
    LogSynced(Ticket),
    /// What the applier has done.
    Applied(Vec<Applied<A>>),
    /// Everything that was in the engine when [`Output::SyncEngine`] was said is durable.
    EngineSynced,
    /// A snapshot was made; `None`: it could not be.
    SnapshotMade {
        /// Of this region.
        region_id: RegionId,
        /// What it is.
        descriptor: Option<Descriptor>,
    },
    /// A snapshot was sent, or got lost.
    SnapshotSent {
        /// Of this region.
        region_id: RegionId,
        /// To this peer.
        to: PeerId,
        /// Whether it has arrived.
        arrived: bool,
    },
    /// Somebody has looked at a region, as [`Output::CheckSplit`] wanted it.
    SplitChecked {
        /// Which.
        region_id: RegionId,
        /// Its epoch at that time.
        epoch: RegionEpoch,
        /// What was found.
        found: SplitCheck,
    },
    /// The disk has more or less room than before. Reads and changes of regions go on in any case, and so does everything that
    /// others lead.
    DiskRoom(DiskRoom),
    /// The scheduler may have forgotten what it was told: every region that is led here is to be reported.
    ReportAll,
    /// The store is about to stop: others are to lead what it leads, while it serves on. [`Output::HandedOver`] says when that
    /// is done.
    HandOver {
        /// Stores that stop with it, and take nothing over.
        stopping: Vec<StoreId>,
    },
    /// A region as the scheduler knows it, which is how one of its leaders was: what [`Output::AskRegion`] wanted.
    RegionKnown(Region),
    /// Somebody has looked up to where commits are over, as [`Output::Resolve`] wanted it.
    Resolve {
        /// As it was said there.
        since: u64,
        /// A timestamp that was drawn after that. No other input has the same.
        ts: TimeStamp,
        /// Ranges with keys that may still be committed at or below it, and up to where they will not be.
        held: Vec<(KeyRange, TimeStamp)>,
    },
    /// Nobody commits at or below a timestamp any more: what [`Output::ReadAt`] wanted to know.
    ReadNoted(u64),
    /// A store can't be reached.
    Unreachable {
        /// Of this region.
        region_id: RegionId,
        /// This peer of it.
        peer: PeerId,
    },
}

/// What a store wants.
#[derive(Debug)]
pub enum Output<A> {
    /// Send this. A message with a snapshot travels with its file.
    Send(Box<StoreMessage>),
    /// Sync the log, and say [`Input::LogSynced`].
    SyncLog,
    /// Sync the engine, and say [`Input::EngineSynced`].
    SyncEngine,
    /// Give this to the applier.
    Apply(Task),
    /// Give the data of this snapshot, which was received, to the applier as [`Task::Install`].
    Install {
        /// For this peer.
        peer_id: PeerId,
        /// What it is.
        descriptor: Descriptor,
    },
    /// Make a snapshot of a region, and say [`Input::SnapshotMade`].
    MakeSnapshot {
        /// Which.
        region_id: RegionId,
    },
    /// Remove the files of snapshots that were received.
    ForgetSnapshot {
        /// Of this region.
        region_id: RegionId,
        /// Where the last of them stands.
        applied: ApplyState,
    },
    /// Remove the file of a snapshot that was made.
    ForgetMade {
        /// Of this region.
        region_id: RegionId,
        /// Where it stands.
        applied: ApplyState,
    },
    /// The answer to a request.
    Reply {
        /// Which.
        token: Token,
        /// The answer.
        result: Result<Response<A>, RegionError>,
    },
    /// A read may go on: take a snapshot of the engine, then see with [`check_read`](crate::store::check_read) whether the region
    /// is still the one that was asked for, then read.
    Read {
        /// Which request.
        token: Token,
        /// The region.
        region_id: RegionId,
        /// Its version as the reader believes.
        version: u64,
        /// Nothing of a later term may be shown.
        term: u64,
    },
    /// What others may know of a peer has changed. To be made known before anything is sent that the same turn says.
    View(Box<PeerView>),
    /// The same, but only the lease is another one.
    Lease {
        /// Of this region.
        region_id: RegionId,
        /// Until when reads need no round.
        lease: Lease,
    },
    /// There is no peer of this region any more.
    Gone {
        /// The region.
        region_id: RegionId,
    },
    /// Tell the scheduler of a region that is led here.
    Report(Box<RegionReport>),
    /// Ask the scheduler for a region, and say [`Input::RegionKnown`] if it knows it: the peer here has heard of no leader
    /// for long. It asks again.
    AskRegion {
        /// Which.
        region_id: RegionId,
    },
    /// Look up to where commits are over in the regions that are led here, and say [`Input::Resolve`]: draw a timestamp, have
    /// commit timestamps that are chosen from now on lie above it, and look at the locks that are under way and, after
    /// that, at those that are applied.
    Resolve {
        /// Names the look.
        since: u64,
    },
    /// These regions have everything now that is ever committed at or below these timestamps.
    Resolved {
        /// Regions and timestamps.
        regions: Vec<(RegionId, TimeStamp)>,
    },
    /// Somebody reads the keys of a range at a timestamp, at a follower. Have commit timestamps that are chosen from now on lie
    /// above it, and say [`Input::ReadNoted`] unless somebody has begun to commit at or below it: then this comes again.
    ReadAt {
        /// Names the read.
        number: u64,
        /// The keys, in stored form.
        range: KeyRange,
        /// The timestamp.
        ts: TimeStamp,
    },
    /// Look at a region ([`SplitJob::run`]), and say [`Input::SplitChecked`].
    CheckSplit(SplitJob),
    /// Ask the scheduler for ids, one for each key, and request [`RequestKind::Split`](crate::store::RequestKind::Split) with them.
    AskSplit {
        /// The region that is to be cut, as it is now.
        region: Region,
        /// Where.
        keys: Vec<Bytes>,
    },
    /// Nothing is led here any more that others could lead; said once after [`Input::HandOver`].
    HandedOver {
        /// How many regions others lead now.
        gone: usize,
        /// How many are led here still: nobody could take them over.
        stayed: usize,
    },
    /// A region that is led here was cut into these.
    WasSplit {
        /// In the order of their keys; the first one keeps its id.
        regions: Vec<Region>,
    },
}
