//! Converts between prefixes or keyspaces and the encoded key ranges of placement rules.

use bytes::Bytes;
use clap::Args;
use client::{Client, ClusterState, KeyLayout, Keyspace};
use types::{ApiMode, Code, KeyMode, KeyRange, key};

use crate::cli::{
    CliError,
    data::{Key, parse_key},
    output::escape,
};

/// The keys that a placement applies to.
#[derive(Debug, Args)]
pub(super) struct KeyArgs {
    /// All keys of the cluster.
    #[arg(long, conflicts_with_all = ["keyspace", "prefix", "raw", "txn"])]
    cluster: bool,
    /// The keys of this keyspace (API mode v2 only) [default with --prefix: DEFAULT].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// The keys with this prefix: text with optional \x00 escapes, or hexadecimal with 0x.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// Only raw keys [default: the cluster's key mode, or both kinds in API mode v2].
    #[arg(long, conflicts_with = "txn")]
    raw: bool,
    /// Only transactional keys.
    #[arg(long)]
    txn: bool,
}

impl KeyArgs {
    pub(super) fn prefix(&self) -> Bytes {
        self.prefix.clone().map(|Key(prefix)| prefix).unwrap_or_default()
    }

    fn mode(&self) -> Option<KeyMode> {
        self.raw.then_some(KeyMode::Raw).or(self.txn.then_some(KeyMode::Txn))
    }
}

/// The state of a cluster that determines how its keys are encoded.
pub(super) struct KeyCodec {
    pub(super) state: ClusterState,
    keyspaces: Vec<Keyspace>,
}

impl KeyCodec {
    pub(super) async fn read(client: &Client) -> Result<KeyCodec, CliError> {
        let state = client.cluster_state().await?;
        let keyspaces =
            if state.api_mode == ApiMode::V2 { client.keyspaces().await? } else { Vec::new() };
        Ok(KeyCodec { state, keyspaces })
    }

    /// Returns the ranges of `keys`. A keyspace has a raw and a transactional range.
    pub(super) fn ranges(&self, keys: &KeyArgs) -> Result<Vec<KeyRange>, CliError> {
        if keys.keyspace.is_none() && keys.prefix.is_none() && keys.mode().is_none() {
            return Ok(vec![KeyRange::all()]);
        }

        let api = self.state.api_mode;
        if api != ApiMode::V2 {
            if keys.keyspace.is_some() {
                let message = format!("cannot use a keyspace in API mode {api}");
                return Err(CliError::new(Code::ApiVersionMismatch, message)
                    .with_remedy("use --prefix or --cluster"));
            }
            return Ok(vec![encode(v1_layout(self.single_mode(keys)?), &keys.prefix())]);
        }

        let name = keys.keyspace.as_deref().unwrap_or("DEFAULT");
        let Some(keyspace) = self.keyspaces.iter().find(|keyspace| keyspace.name == name) else {
            return Err(CliError::usage(format!("keyspace {name} does not exist"))
                .with_remedy("run `tinykv keyspaces` to list the keyspaces"));
        };
        let modes = keys.mode().map_or(vec![KeyMode::Raw, KeyMode::Txn], |mode| vec![mode]);
        let layouts = modes.into_iter().map(|mode| KeyLayout::in_keyspace(mode, keyspace.id));
        Ok(layouts.map(|layout| encode(layout, &keys.prefix())).collect())
    }

    /// Returns the key mode of `keys` in a cluster without keyspaces. It never guesses, because a
    /// raw region boundary would lock transactions out.
    pub(super) fn single_mode(&self, keys: &KeyArgs) -> Result<KeyMode, CliError> {
        let is_raw_only = self.state.api_mode == ApiMode::V1Ttl;
        let held = if is_raw_only { Some(KeyMode::Raw) } else { self.state.key_mode };
        match (keys.mode(), held) {
            (Some(wanted), Some(held)) if wanted != held => {
                let message = format!("cannot place {wanted} keys: the cluster holds {held} keys");
                Err(CliError::new(Code::KeyModeConflict, message))
            }
            (Some(mode), _) | (None, Some(mode)) => Ok(mode),
            (None, None) => Err(CliError::usage("cannot encode the prefix: no key mode is pinned")
                .with_cause("Raw and transactional keys have different region boundaries.")
                .with_remedy("add --raw, or --txn for transactions and TiDB")),
        }
    }

    /// Describes several ranges.
    pub(super) fn list(&self, ranges: &[KeyRange]) -> String {
        ranges.iter().map(|range| self.describe(range)).collect::<Vec<_>>().join(", ")
    }

    /// Describes `range` as a keyspace or a prefix if it is one, and by its bounds otherwise.
    pub(super) fn describe(&self, range: &KeyRange) -> String {
        if *range == KeyRange::all() {
            return "cluster".to_owned();
        }
        let prefix_in = |layout: KeyLayout| {
            let prefix = layout.user_key(&layout.request_bound(&range.start)?)?;
            (encode(layout, &prefix) == *range).then(|| escape(&prefix))
        };

        for Keyspace { id, name, .. } in &self.keyspaces {
            for (mode, kind) in [(KeyMode::Raw, "raw"), (KeyMode::Txn, "txn")] {
                match prefix_in(KeyLayout::in_keyspace(mode, *id)).as_deref() {
                    Some("") => return format!("keyspace {name} ({kind})"),
                    Some(prefix) => return format!("keyspace {name} ({kind}) prefix {prefix}"),
                    None => {}
                }
            }
        }

        let layout = self.state.key_mode.map_or(KeyLayout::raw(self.state.api_mode), v1_layout);
        let bound = |key: &Bytes| escape(layout.request_bound(key).as_ref().unwrap_or(key));
        match prefix_in(layout) {
            Some(prefix) => format!("prefix {prefix}"),
            None => format!("[{} … {})", bound(&range.start), bound(&range.end)),
        }
    }
}

fn v1_layout(mode: KeyMode) -> KeyLayout {
    match mode {
        KeyMode::Raw => KeyLayout::RawV1,
        KeyMode::Txn => KeyLayout::TxnV1,
    }
}

/// Returns the range of the keys with `prefix`, encoded like region boundaries.
fn encode(layout: KeyLayout, prefix: &Bytes) -> KeyRange {
    let range = layout.request_range(KeyRange::new(prefix.clone(), key::prefix_end(prefix)));
    let bound = |key: Bytes| if key.is_empty() { key } else { layout.region_key(&key) };
    let mut end = range.end.to_vec();
    if layout.keyspace().is_some() {
        // After an ID such as 255, the end is shorter than the next keyspace's prefix. Clients
        // cannot decode such a boundary.
        end.resize(end.len().max(layout.request_key(Bytes::new()).len()), 0);
    }
    KeyRange::new(bound(range.start), bound(end.into()))
}
