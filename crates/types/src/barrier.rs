//! The names of GC barriers, which PD also calls service safe points.
//!
//! The scheduler keeps all barriers in one table, and a barrier's name determines what it holds
//! back. The table also has entries that block nothing, such as the time of the last backup.
//!
//! Names are stored on disk and sent between versions, so their bytes must not change. New state
//! belongs in a log record of its own.

use std::fmt;

use crate::Bytes;

/// Follows the barrier name of a continuous backup, in a second entry that exists while the log
/// cannot be restored. The entry expires at once and never advances.
pub const UNRESTORABLE_SUFFIX: &str = "-unrestorable";

const GC_WORKER: &[u8] = b"gc_worker";
const LAST_BACKUP: &[u8] = b"tinykv-last-backup";
const OTHER_COLLECTOR: &[u8] = b"tinykv-other-collector";

const BACKUP_PREFIX: &[u8] = b"tinykv-backup-";
const CLIENT_PREFIX: &[u8] = b"tinykv-client/";
const CONTINUOUS_BACKUP_PREFIX: &[u8] = b"tinykv-backup-follow-";
const COPY_PREFIX: &[u8] = b"tinykv-copy-";
const GLOBAL_PREFIX: &[u8] = b"tinykv-global/";
const KEYSPACE_PREFIX: &[u8] = b"tinykv-keyspace/";
const OWNER_PREFIX: &[u8] = b"tinykv-owner/";
const TIDB_SERVER_PREFIX: &[u8] = b"tidb-server/";

/// The parsed name of a GC barrier. A variant holds the part of the name after its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BarrierName<'a> {
    /// `gc_worker`: the txn safe point. Older clients advance it under this name.
    GcWorker,
    /// `tinykv-last-backup`: an expired entry that holds the time of the last backup.
    LastBackup,
    /// `tinykv-other-collector`: shows that a client such as TiDB runs its own GC. The entry has
    /// the maximum timestamp, so it never blocks GC.
    OtherCollector,
    /// `tinykv-backup-NAME`: the barrier of a backup.
    Backup(&'a [u8]),
    /// `tinykv-backup-follow-LOG`: the last checkpoint of a continuous backup.
    ContinuousBackup(&'a [u8]),
    /// `tinykv-copy-TIMESTAMP`: the barrier of `tinykv copy` in the source cluster.
    Copy(&'a [u8]),
    /// `tinykv-client/CLIENT`: protects the open transactions of a tinykv client.
    Client(&'a [u8]),
    /// `tinykv-global/NAME`: a barrier that was set with `SetGlobalGCBarrier`.
    Global(&'a [u8]),
    /// `tinykv-keyspace/ID/NAME`: a barrier of a keyspace that has its own safe points.
    Keyspace {
        /// The keyspace ID.
        id: u32,
        /// The name that the client chose.
        name: &'a [u8],
    },
    /// `tinykv-owner/HASH/OWNER`: records the owner of the barrier whose name has this hash. The
    /// entry has the maximum timestamp, so it never blocks GC.
    Owner(&'a [u8]),
    /// `tidb-server/ID`: the oldest open transaction of a TiDB server. The scheduler derives this
    /// barrier from TiDB's etcd keys, and does not store it.
    TidbServer(&'a [u8]),
    /// Any other name.
    Plain(&'a [u8]),
}

impl<'a> BarrierName<'a> {
    /// Parses a name. Clients choose names freely, so every byte string is valid.
    pub fn parse(name: &'a [u8]) -> BarrierName<'a> {
        match name {
            GC_WORKER => BarrierName::GcWorker,
            LAST_BACKUP => BarrierName::LastBackup,
            OTHER_COLLECTOR => BarrierName::OtherCollector,
            _ => BarrierName::parse_prefixed(name).unwrap_or(BarrierName::Plain(name)),
        }
    }

    /// Returns the name as it is stored and sent.
    pub fn to_bytes(self) -> Bytes {
        let name = match self {
            BarrierName::GcWorker => GC_WORKER.to_vec(),
            BarrierName::LastBackup => LAST_BACKUP.to_vec(),
            BarrierName::OtherCollector => OTHER_COLLECTOR.to_vec(),
            BarrierName::Backup(rest) => [BACKUP_PREFIX, rest].concat(),
            BarrierName::ContinuousBackup(rest) => [CONTINUOUS_BACKUP_PREFIX, rest].concat(),
            BarrierName::Copy(rest) => [COPY_PREFIX, rest].concat(),
            BarrierName::Client(rest) => [CLIENT_PREFIX, rest].concat(),
            BarrierName::Global(rest) => [GLOBAL_PREFIX, rest].concat(),
            BarrierName::Keyspace { id, name } => {
                [KEYSPACE_PREFIX, format!("{id}/").as_bytes(), name].concat()
            }
            BarrierName::Owner(rest) => [OWNER_PREFIX, rest].concat(),
            BarrierName::TidbServer(rest) => [TIDB_SERVER_PREFIX, rest].concat(),
            BarrierName::Plain(name) => name.to_vec(),
        };
        name.into()
    }

    /// Returns true for the barrier of a backup, continuous or not.
    pub fn is_backup(self) -> bool {
        matches!(self, BarrierName::Backup(_) | BarrierName::ContinuousBackup(_))
    }

    /// Returns true if the barrier holds back the safe points of all keyspaces. Backups and
    /// tinykv's clients may read from any keyspace, so this includes their barriers.
    pub fn is_global(self) -> bool {
        self.is_backup() || matches!(self, BarrierName::Global(_) | BarrierName::Client(_))
    }

    /// Returns true for client barriers and the entry of another collector, for which the scheduler
    /// chooses the name and the TTL.
    pub fn is_internal(self) -> bool {
        matches!(self, BarrierName::OtherCollector | BarrierName::Client(_))
    }

    fn parse_prefixed(name: &'a [u8]) -> Option<BarrierName<'a>> {
        if let Some(rest) = name.strip_prefix(KEYSPACE_PREFIX) {
            let slash = rest.iter().position(|byte| *byte == b'/')?;
            let id = std::str::from_utf8(&rest[..slash]).ok()?.parse().ok()?;
            return Some(BarrierName::Keyspace { id, name: &rest[slash + 1..] });
        }

        // The prefix of continuous backups extends that of backups, so it must be tried first.
        name.strip_prefix(CONTINUOUS_BACKUP_PREFIX)
            .map(BarrierName::ContinuousBackup)
            .or_else(|| name.strip_prefix(BACKUP_PREFIX).map(BarrierName::Backup))
            .or_else(|| name.strip_prefix(COPY_PREFIX).map(BarrierName::Copy))
            .or_else(|| name.strip_prefix(CLIENT_PREFIX).map(BarrierName::Client))
            .or_else(|| name.strip_prefix(GLOBAL_PREFIX).map(BarrierName::Global))
            .or_else(|| name.strip_prefix(OWNER_PREFIX).map(BarrierName::Owner))
            .or_else(|| name.strip_prefix(TIDB_SERVER_PREFIX).map(BarrierName::TidbServer))
    }
}

/// Prints the full name. Invalid UTF-8 is replaced.
impl fmt::Display for BarrierName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_are_stable() {
        for (stored, name) in [
            ("gc_worker", BarrierName::GcWorker),
            ("tinykv-last-backup", BarrierName::LastBackup),
            ("tinykv-other-collector", BarrierName::OtherCollector),
            ("tinykv-backup-a", BarrierName::Backup(b"a")),
            ("tinykv-backup-follow-a", BarrierName::ContinuousBackup(b"a")),
            ("tinykv-copy-5", BarrierName::Copy(b"5")),
            ("tinykv-client/1f/app", BarrierName::Client(b"1f/app")),
            ("tinykv-global/a", BarrierName::Global(b"a")),
            ("tinykv-keyspace/7/a/b", BarrierName::Keyspace { id: 7, name: b"a/b" }),
            ("tinykv-owner/1f/app", BarrierName::Owner(b"1f/app")),
            ("tidb-server/a", BarrierName::TidbServer(b"a")),
        ] {
            assert_eq!(BarrierName::parse(stored.as_bytes()), name);
            assert_eq!(name.to_string(), stored);
        }
    }

    #[test]
    fn other_names_are_plain() {
        let names: [&[u8]; 6] = [
            b"",
            b"gc_worker2",
            b"tinykv-backup",
            b"tinykv-keyspace/7",
            b"tinykv-keyspace/\xff/a",
            b"tinykv-keyspace/4294967296/a",
        ];
        for name in names {
            assert_eq!(BarrierName::parse(name), BarrierName::Plain(name));
            assert_eq!(BarrierName::Plain(name).to_bytes(), name);
        }
    }
}
