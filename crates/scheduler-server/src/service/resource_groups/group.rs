//! The keys and values of resource groups in the etcd API. Both are what PD's client expects.
//!
//! An administrator can write anything under these keys, and TiDB panics on a group without
//! settings. Every reader therefore uses [`Scope::decode`], which ignores invalid values.

use proto::{Message, resource_manager as pb};
use scheduler::etcd::Keys;
use types::Bytes;

/// The prefix of all keys that concern resource groups. Only `admin` may write them.
pub(crate) const ROOT: &str = "resource_group/";

const CLUSTER_PREFIX: &str = "resource_group/settings";
const KEYSPACE_PREFIX: &str = "resource_group/keyspace/settings/";

/// The group that always exists. It is not stored until it is changed.
pub(super) const DEFAULT: &str = "default";

/// The maximum length of a name. TiDB and PD have the same limit.
const NAME_BYTES_MAX: usize = 32;

/// The maximum size of an encoded group. A group with all of TiDB's settings takes under 250 bytes.
const GROUP_BYTES_MAX: usize = 1000;

/// The maximum number of stored groups in all keyspaces. A list of them fits in the 4 MiB that gRPC
/// clients accept.
pub(super) const GROUPS_MAX: i64 = 4096;

const PRIORITY_MEDIUM: u32 = 8;
const PRIORITY_MAX: u32 = 16;

/// The settings that clients recognise as unlimited.
pub(super) const UNLIMITED: pb::TokenLimitSettings =
    pb::TokenLimitSettings { fill_rate: i32::MAX as u64, burst_limit: -1, max_tokens: 0.0 };

/// A namespace of groups: a keyspace ID, or `None` for clients without a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scope(Option<u32>);

impl Scope {
    /// Returns the scope of a request. Clients without a keyspace send no ID or the highest one.
    pub(super) fn of(id: Option<pb::KeyspaceIdValue>) -> Scope {
        Scope(id.map(|id| id.value).filter(|&id| id != u32::MAX))
    }

    /// Returns the scope of a group's key, or of the prefix with which clients read all groups.
    pub(super) fn of_key(key: &[u8]) -> Option<Scope> {
        let id = key.strip_prefix(KEYSPACE_PREFIX.as_bytes()).and_then(|rest| {
            std::str::from_utf8(rest.split(|&byte| byte == b'/').next()?).ok()?.parse().ok()
        });
        let rest = key.strip_prefix(Scope(id).prefix().as_bytes())?;
        matches!(rest, [] | [b'/', ..]).then_some(Scope(id))
    }

    fn prefix(self) -> String {
        self.0.map_or_else(|| CLUSTER_PREFIX.to_owned(), |id| format!("{KEYSPACE_PREFIX}{id}"))
    }

    /// Returns the key of a group. An overlong name is truncated, and stays invalid.
    pub(super) fn key(self, name: &str) -> Bytes {
        format!("{}/{}", self.prefix(), abbreviate(name)).into()
    }

    /// Returns the keys of all groups in this scope.
    pub(super) fn keys(self) -> Keys {
        Keys::with_prefix(&self.key(""))
    }

    /// Returns the value that stores `group`, or the reason why the group is invalid.
    pub(super) fn encode(self, group: pb::ResourceGroup) -> Result<Bytes, String> {
        let group = pb::ResourceGroup { ru_stats: None, keyspace_id: self.id(), ..group };
        validate(&group)?;
        Ok(group.encode_to_vec().into())
    }

    /// Returns the group that is stored as `value` under `key`, unless it is invalid.
    pub(super) fn decode(self, key: &[u8], value: &[u8]) -> Option<pb::ResourceGroup> {
        let value = Some(value).filter(|value| value.len() <= GROUP_BYTES_MAX)?;
        let group = pb::ResourceGroup::decode(value).ok()?;
        (validate(&group).is_ok() && self.key(&group.name) == key).then_some(group)
    }

    /// Returns the group `default` as it is until it is changed.
    pub(super) fn default_group(self) -> pb::ResourceGroup {
        let bucket = pb::TokenBucket { settings: Some(UNLIMITED), tokens: 0.0 };
        pb::ResourceGroup {
            name: DEFAULT.to_owned(),
            mode: pb::GroupMode::RuMode.into(),
            r_u_settings: Some(pb::GroupRequestUnitSettings { r_u: Some(bucket) }),
            priority: PRIORITY_MEDIUM,
            keyspace_id: self.id(),
            ..pb::ResourceGroup::default()
        }
    }

    fn id(self) -> Option<pb::KeyspaceIdValue> {
        Some(pb::KeyspaceIdValue { value: self.0.unwrap_or(u32::MAX) })
    }
}

/// Returns the rate and burst limit of a group. Every valid group has them.
pub(super) fn settings(group: &pb::ResourceGroup) -> Option<pb::TokenLimitSettings> {
    group.r_u_settings?.r_u?.settings
}

/// Shortens a name for a key or a status message, which has to fit in an HTTP/2 header.
pub(super) fn abbreviate(name: &str) -> String {
    name.chars().take(2 * NAME_BYTES_MAX).collect()
}

/// Rejects only what the scheduler or its clients cannot work with, because TiDB retries a rejected
/// `CREATE RESOURCE GROUP` for minutes.
fn validate(group: &pb::ResourceGroup) -> Result<(), String> {
    if !(1..=NAME_BYTES_MAX).contains(&group.name.len()) {
        return Err(format!("the name must have 1 to {NAME_BYTES_MAX} bytes"));
    }
    if group.encoded_len() > GROUP_BYTES_MAX {
        return Err(format!("the settings exceed {GROUP_BYTES_MAX} bytes"));
    }
    if group.priority > PRIORITY_MAX {
        return Err(format!("priority {} exceeds {PRIORITY_MAX}", group.priority));
    }

    let bucket = group.r_u_settings.and_then(|settings| settings.r_u).unwrap_or_default();
    let settings = bucket.settings.unwrap_or_default();
    if group.mode() != pb::GroupMode::RuMode || settings.fill_rate == 0 {
        return Err("the group needs RU mode and a fill rate above 0".to_owned());
    }
    if ![bucket.tokens, settings.max_tokens].iter().all(|n| (0.0..f64::INFINITY).contains(n)) {
        return Err("a number of tokens is negative or not finite".to_owned());
    }

    if group.runaway_settings.as_ref().is_some_and(|settings| settings.rule.is_none()) {
        return Err("the query limit has no rule".to_owned());
    }
    Ok(())
}
