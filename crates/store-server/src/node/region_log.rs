//! Logs what happens to a store's regions: splits, merges, conf changes, and the creation and
//! removal of peers.
//!
//! Each message has its own rate limit, so that a wave of splits cannot hide a merge. Key ranges
//! are not logged, because they contain users' keys.

use std::{collections::HashMap, num::NonZeroU64, sync::Arc};

use raftstore::{RegionEvent, RegionEventKind};
use runtime::{Clock, LogLimiter};
use types::{Peer, PeerRole, RegionId, StoreId, sync::Mutex};

/// The maximum number of a split's new regions that one message lists. A split can have thousands.
const CHILDREN_LISTED_MAX: usize = 32;

/// Logs the region events of one store.
#[derive(Debug)]
pub(super) struct RegionLog {
    store: StoreId,
    clock: Arc<dyn Clock>,
    /// The rate limiters, by message.
    limiters: Mutex<HashMap<&'static str, LogLimiter>>,
}

impl RegionLog {
    pub(super) fn new(store: StoreId, clock: Arc<dyn Clock>) -> RegionLog {
        RegionLog { store, clock, limiters: Mutex::default() }
    }

    pub(super) fn on_event(&self, event: &RegionEvent) {
        // Logs a message with the common fields, followed by the given fields.
        macro_rules! log {
            ($message:literal $(, $field:ident = $value:expr)*) => {
                if let Some(suppressed) = self.admit($message) {
                    tracing::info!(
                        store = self.store.0,
                        region = event.region.id.0,
                        peer = event.peer_id.0,
                        epoch = %event.region.epoch,
                        $($field = $value,)*
                        suppressed = NonZeroU64::new(suppressed),
                        $message
                    );
                }
            };
        }

        use RegionEventKind as Kind;
        match &event.kind {
            Kind::Split { children } => {
                log!("split region", new_regions = format_children(children))
            }
            Kind::MergePrepared { source } => log!("prepared merge", source_region = source.0),
            Kind::MergeSealed { target } => {
                log!("sealed region for merge", target_region = target.0)
            }
            Kind::MergeDeclined => log!("declined merge"),
            Kind::MergeCommitted { source } => log!("committed merge", source_region = source.0),
            Kind::MergeCancelled { source } => log!("cancelled merge", source_region = source.0),
            Kind::ConfChanged => {
                log!("applied conf change", members = format_members(&event.region.peers))
            }
            Kind::CreatedBySplit { parent } => {
                log!("created peer by split", parent_region = parent.0)
            }
            Kind::CreatedBySnapshot => log!("created peer by snapshot"),
            Kind::SnapshotInstalled { index } => log!("installed snapshot", index = index),
            Kind::Removed => log!("removed peer"),
            Kind::Recovered => log!("recovered region with a single peer"),
            Kind::Corrupt => log!("found corrupt replica"),
            Kind::Rebuilt => log!("rebuilt corrupt replica"),
            Kind::MessageDropped { reason } => {
                log!("dropped invalid Raft message", reason = reason)
            }
            other => log!("region changed", change = format!("{other:?}")),
        }
    }

    pub(super) fn on_snapshot_failed(&self, region: RegionId, error: &raftstore::Error) {
        let message = "failed to generate snapshot";
        let Some(suppressed) = self.admit(message) else { return };
        tracing::warn!(
            store = self.store.0,
            region = region.0,
            %error,
            code = %error.code(),
            suppressed = NonZeroU64::new(suppressed),
            "{message}"
        );
    }

    fn admit(&self, message: &'static str) -> Option<u64> {
        self.limiters.lock().entry(message).or_default().admit(self.clock.monotonic())
    }
}

fn format_children(children: &[RegionId]) -> String {
    let ids: Vec<String> =
        children.iter().take(CHILDREN_LISTED_MAX).map(RegionId::to_string).collect();
    match children.len() - ids.len() {
        0 => ids.join(","),
        omitted => format!("{} and {omitted} more", ids.join(",")),
    }
}

/// Formats each member as `peer@store:role`.
fn format_members(peers: &[Peer]) -> String {
    let format_member = |peer: &Peer| {
        let role = match peer.role {
            PeerRole::Voter => "voter",
            PeerRole::Learner => "learner",
            PeerRole::IncomingVoter => "incoming-voter",
            PeerRole::DemotingVoter => "demoting-voter",
        };
        format!("{}@{}:{role}", peer.id, peer.store_id)
    };
    peers.iter().map(format_member).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use runtime::sim::SimClock;

    use super::*;
    use crate::node::log_capture::warnings;

    #[test]
    fn frequent_message_does_not_suppress_another() {
        let log = RegionLog::new(StoreId(1), Arc::new(SimClock::new(Duration::ZERO)));

        assert!((0..1000).any(|_| log.admit("split region").is_none()));
        assert_eq!(log.admit("committed merge"), Some(0));
    }

    #[test]
    fn long_list_of_children_is_truncated() {
        let children: Vec<RegionId> = (1..=40).map(RegionId).collect();

        assert_eq!(format_children(&children[..2]), "1,2");
        assert!(format_children(&children).ends_with(",32 and 8 more"));
    }

    #[test]
    fn failed_snapshot_is_logged_with_its_region_and_cause() {
        let log = RegionLog::new(StoreId(1), Arc::new(SimClock::new(Duration::ZERO)));
        let error = raftstore::Error::from(engine::Error::DiskFull { path: "data".into() });

        let text = warnings(|| log.on_snapshot_failed(RegionId(7), &error));
        for expected in ["snapshot", "region=7", &error.to_string()] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
