//! Explains the results that come from using the wrong kind of key.

use std::time::Duration;

use bytes::Bytes;
use client::Client;
use types::{Code, KeyMode, KeyRange};

use super::{CliError, Global, data::Op, key_mode::note};

/// The longest delay that a search of the etcd API may add to a command.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The kind of key that a command has used.
pub(super) struct Hints<'a> {
    pub(super) global: &'a Global,
    pub(super) client: &'a Client,
    pub(super) mode: KeyMode,
    /// Whether the user has chosen the mode, and so needs no note about the other one.
    pub(super) is_deliberate: bool,
}

impl Hints<'_> {
    /// Adds a hint to the result of `op`, or prints a note.
    pub(super) async fn explain(
        &self,
        op: &Op,
        result: Result<usize, CliError>,
    ) -> Result<usize, CliError> {
        match (op, result) {
            (op, Err(error)) => Err(self.explain_error(op, error).await),
            (Op::Scan { range, .. }, Ok(count @ 0)) | (Op::DeleteRange { range }, Ok(count)) => {
                self.check_range(range.clone()).await;
                Ok(count)
            }
            (Op::Delete { key }, Ok(count)) => {
                self.check_range(KeyRange::point(key)).await;
                Ok(count)
            }
            (_, Ok(count)) => Ok(count),
        }
    }

    /// Prints a note if `range` has only keys of the other kind.
    pub(super) async fn check_range(&self, range: KeyRange) {
        let mode = self.mode;
        if !self.is_deliberate
            && let Some(other) = self.client.missed_key_mode(mode, range).await
        {
            let remedy = remedy(other);
            note(
                self.global,
                &format!("the range has no {mode} keys, but it has {other} keys; {remedy}"),
            );
        }
    }

    async fn explain_error(&self, op: &Op, error: CliError) -> CliError {
        let is_v2 = self.client.layout().keyspace().is_some();
        match (op, error.code()) {
            (Op::Get { key, .. } | Op::Ttl { key }, Some(Code::KeyNotFound))
            | (Op::Cas { key, .. }, Some(Code::CasMismatch)) => match self.find_key(key).await {
                Some((kind, remedy)) => error
                    .with_cause(format!("The key exists among the {kind}, which are separate."))
                    .with_remedy(remedy),
                None => error,
            },
            // The other key mode of a v1 cluster has no TTLs either.
            (
                Op::Put { ttl: Some(_), .. } | Op::Cas { ttl: Some(_), .. } | Op::Ttl { .. },
                Some(Code::Unsupported | Code::KeyModeConflict),
            ) if !is_v2 => error
                .with_cause("Only raw keys can expire, and only in API mode v1ttl or v2.")
                .with_remedy(Code::TtlNotEnabled.entry().remedy),
            _ => error,
        }
    }

    /// Returns the other keys among which `key` exists, and how to read them.
    async fn find_key(&self, key: &Bytes) -> Option<(String, &'static str)> {
        if let Some(other) = self.client.missed_key_mode(self.mode, KeyRange::point(key)).await {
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

fn remedy(mode: KeyMode) -> &'static str {
    match mode {
        KeyMode::Raw => "use --raw, or \\raw in the shell",
        KeyMode::Txn => "use --txn, or \\txn in the shell",
    }
}
