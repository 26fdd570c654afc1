//! Divides a copy into one task per source region. Keyspaces are matched as in a restore.

use client::keyspace::DEFAULT_NAME;
use types::{ApiMode, Code, KeyRange, TimeStamp, key::display};

use super::{Error, Options, Result, reader::Cluster};
use crate::{
    Header, KeySet, Manifest, Target,
    routes::{self, Routes},
};

/// A range of the source, with the rule that rewrites its keys for the target.
pub(super) struct Task<'a> {
    pub(super) key_set: KeySet,
    pub(super) range: KeyRange,
    pub(super) rewrite: &'a Target,
}

/// Maps the selected ranges of the source to the target.
pub(super) fn routes(
    source: &Cluster,
    target: &Cluster,
    options: &Options,
    read_ts: TimeStamp,
) -> Result<Routes> {
    let name = options.keyspace.as_deref();
    let owner = if source.api_mode == ApiMode::V2 { source } else { target };
    if let Some(name) = name.filter(|name| *name != DEFAULT_NAME)
        && !owner.keyspaces.iter().any(|keyspace| keyspace.name == name)
    {
        let message = format!("the {} has no keyspace {name}", owner.name);
        return Err(Error::new(Code::InvalidRequest, message).with_help(
            "Keyspaces need API mode v2, and their names are case-sensitive.",
            "check the name after --keyspace",
        ));
    }

    let header = Header::new(source.client.cluster_id(), source.api_mode, read_ts);
    let contents = Manifest { keyspaces: source.keyspaces.clone(), ..Manifest::new(header) };
    let selection = Target { from: options.prefix.clone(), to: options.prefix.clone() };
    let existing = (target.api_mode == ApiMode::V2).then_some(&target.keyspaces[..]);
    routes::plan(&contents, &selection, name, existing)
        .map_err(|error| Error::at(target.name, error))
}

/// Returns the tasks for `routes`. Fails if the source has a key without a route.
pub(super) async fn tasks<'a>(
    source: &Cluster,
    key_sets: &[KeySet],
    routes: &'a Routes,
    read_ts: TimeStamp,
) -> Result<Vec<Task<'a>>> {
    let mut tasks = Vec::new();
    for &key_set in key_sets {
        let key_mode = key_set.key_mode();
        for blocked in routes.blocked.iter().filter(|blocked| blocked.key_mode == key_mode) {
            if let Some(key) = source.first_key(key_set, blocked.source.clone(), read_ts).await? {
                let message = format!("the target has no keyspace for key {}", display(&key));
                return Err(Error::new(Code::RestoreOccupied, message).with_help(
                    "The target is not in API mode v2, or uses the ID for another keyspace.",
                    "copy into an empty cluster in API mode v2, or select keys with --keyspace",
                ));
            }
        }

        for route in routes.routes.iter().filter(|route| route.key_mode == key_mode) {
            let ranges = split_by_region(source, key_set, route.source.clone()).await?;
            tasks.extend(ranges.into_iter().map(|range| Task {
                key_set,
                range,
                rewrite: &route.target,
            }));
        }
    }
    Ok(tasks)
}

async fn split_by_region(
    cluster: &Cluster,
    key_set: KeySet,
    mut remaining: KeyRange,
) -> Result<Vec<KeyRange>> {
    let mut parts = Vec::new();
    loop {
        let part = cluster.within_region(key_set, &remaining).await?;
        remaining.start = part.end.clone();
        parts.push(part);
        if remaining.start == remaining.end {
            return Ok(parts);
        }
    }
}
