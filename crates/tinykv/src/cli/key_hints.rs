//! Stops commands that would use the wrong kind of key, and explains the misses of the others.
//!
//! In API mode v2, a command that names no kind uses the keyspace's default. It fails if it addresses
//! a key of the other kind, so that it never reports a part of the data as the whole.

use std::time::Duration;

use bytes::Bytes;
use client::Client;
use types::{Code, KeyMode, KeyRange};

use super::{CliError, data::Op, output::escape};

/// The longest delay that a search of the etcd API may add to a command.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The kind of key that a command has used.
pub(super) struct Hints<'a> {
    pub(super) client: &'a Client,
    pub(super) mode: KeyMode,
    /// Whether the user has chosen the mode, and so means to omit the other kind.
    pub(super) is_deliberate: bool,
}

impl Hints<'_> {
    /// Fails if `op` must not run on this kind of key.
    pub(super) async fn check_op(&self, op: &Op) -> Result<(), CliError> {
        if self.client.is_tikv() && self.mode == KeyMode::Raw {
            match op {
                Op::DeleteRange { .. } => return Err(unsupported_on_tikv("delete a raw range")),
                Op::Cas { .. } => return Err(unsupported_on_tikv("swap a raw key")),
                Op::Ttl { .. } | Op::Put { ttl: Some(_), .. } => {
                    return Err(unsupported_on_tikv("use a TTL"));
                }
                _ => {}
            }
        }

        match op {
            // A read is checked only after a miss.
            Op::Get { .. } | Op::Ttl { .. } => Ok(()),
            // Where raw keys are the default, a TTL has always meant a raw key.
            Op::Put { ttl: Some(_), .. } | Op::Cas { ttl: Some(_), .. }
                if self.mode == KeyMode::Raw =>
            {
                Ok(())
            }
            Op::Put { key, .. }
            | Op::Delete { key }
            | Op::Cas { key, .. }
            | Op::WriteIfVersion { key, .. }
            | Op::Add { key, .. }
            | Op::Expire { key, .. } => self.check_range(KeyRange::point(key)).await,
            Op::Scan { range, .. } | Op::Count { range, .. } | Op::DeleteRange { range } => {
                self.check_range(range.clone()).await
            }
        }
    }

    /// Fails if the command uses its kind of key only by default, and `range` has the other kind.
    pub(super) async fn check_range(&self, range: KeyRange) -> Result<(), CliError> {
        if self.is_deliberate {
            return Ok(());
        }
        let Some(key) = self.client.first_missed_key(self.mode, range).await? else {
            return Ok(());
        };

        let message =
            format!("the command would miss the {} key {}", self.mode.other(), escape(&key));
        Err(CliError::new(Code::KeyModeConflict, message)
            .with_cause(
                "In API mode v2, raw and transactional keys are separate, and a command works on \
                 one kind.",
            )
            .with_remedy("use --txn or --raw, or \\txn or \\raw in the shell"))
    }

    /// Adds a hint to a failure of `op`.
    pub(super) async fn explain(
        &self,
        op: &Op,
        result: Result<usize, CliError>,
    ) -> Result<usize, CliError> {
        let Err(error) = result else { return result };
        let key = match (op, error.code()) {
            (Op::Get { key, .. } | Op::Ttl { key }, Some(Code::KeyNotFound)) => {
                self.check_range(KeyRange::point(key)).await?;
                key
            }
            (Op::Cas { key, .. }, Some(Code::CasMismatch)) => key,
            _ => return Err(error),
        };

        Err(match self.find_key(key).await {
            Some((kind, remedy)) => error
                .with_cause(format!("The key exists among the {kind}, which are separate."))
                .with_remedy(remedy),
            None => error,
        })
    }

    /// Returns the other keys among which `key` exists, and how to read them.
    async fn find_key(&self, key: &Bytes) -> Option<(String, &'static str)> {
        if self.is_deliberate
            && let Some(other) = self.client.missed_key_mode(self.mode, KeyRange::point(key)).await
        {
            return Some((format!("{other} keys"), remedy(other)));
        }

        // The command's own result stands without a hint, for example if its role forbids a search.
        let found =
            tokio::time::timeout(SEARCH_TIMEOUT, self.client.has_etcd_key(key)).await.ok()?;
        let exists =
            found.inspect_err(|error| tracing::debug!(%error, "key search failed")).ok()?;
        let remedy = "read it with etcdctl; the etcd API is only for metadata";
        exists.then(|| ("keys of the etcd API".to_owned(), remedy))
    }
}

/// Returns the error for an `action` that is unsafe on TiKV.
pub(super) fn unsupported_on_tikv(action: &str) -> CliError {
    CliError::new(Code::Unsupported, format!("cannot {action} on TiKV"))
        .with_cause("On TiKV, the commands do only plain reads and writes of one kind of key.")
        .with_remedy("use TiKV's own clients, or move the data with `tinykv copy`")
}

fn remedy(mode: KeyMode) -> &'static str {
    match mode {
        KeyMode::Raw => "use --raw, or \\raw in the shell",
        KeyMode::Txn => "use --txn, or \\txn in the shell",
    }
}
