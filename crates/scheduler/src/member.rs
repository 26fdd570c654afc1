//! The members of the scheduler group, as the log records them. The crate `scheduler-group` decides
//! which members join and leave.

use types::FeatureLevel;

/// The identity and address of a scheduler member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member ID. It is never reused after the member is removed.
    pub id: u64,
    /// The member's unique name.
    pub name: String,
    /// The `host:port` address that clients and other members connect to.
    pub address: String,
}

impl Member {
    /// The feature level required to run more than one scheduler member.
    pub const RECORDED_SINCE: FeatureLevel = FeatureLevel(3);
}
