//! Restores a backup into a cluster.
//!
//! By default, a first pass scans all target ranges for conflicting keys, so that a conflict fails
//! the restore before any write. The second pass writes the differences. Both passes scan page by
//! page, so memory use does not depend on how much data the cluster has.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use client::{
    Client, ClusterState, ExpiringPair, keyspace::DEFAULT_NAME, shell::policy::PolicyKind,
};
use futures_util::{StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, key::display};

use super::{
    Progress, Repository,
    defaults::{self, Extent},
    history::{self, History},
    overlay::Overlay,
    policies::{self, Outcome, Placement},
    presplit,
    replay::Replay,
    retry::with_retries,
    scan::{Scanner, Source},
    whole_cluster,
    write::{time_for_ttls, write, write_missing},
};
use crate::{
    Error, KeyForm, KeySet, Manifest, Result, Target,
    chunk::{check_storable, is_expired},
    routes::{self, Blocked, Route},
    target::{Changes, Step, changes, steps, within},
};

/// The number of ranges restored concurrently. Concurrent writes share an fsync.
const WRITERS: usize = 16;

/// The number of steps, about 16 GiB, whose ranges are split and scattered together. Regions that
/// were prepared much earlier would be merged again before they are filled.
const STEPS_PER_BATCH: usize = 4096;

/// Options for [`restore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The rewrite rule that selects the keys and their destination prefix.
    pub target: Target,
    /// If set, only this keyspace is restored. If unset, a prefix in `target` applies to the
    /// keyspace `DEFAULT`.
    pub keyspace: Option<String>,
    /// How to handle existing keys that differ from the backup.
    pub on_conflict: OnConflict,
    /// How to handle the backup's placement rules.
    pub placement: Placement,
    /// Whether to restore the data even if the cluster rejects the backup's other policies.
    pub may_skip_policies: bool,
    /// Whether to only count the changes. The restore still reads and checks all needed chunks.
    pub is_dry_run: bool,
}

/// How a restore treats an existing key that the backup lacks, or whose value or deadline differs
/// from the backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnConflict {
    /// Fails before the first write.
    #[default]
    Fail,
    /// Leaves the existing key unchanged. The restore writes only keys that do not exist.
    Keep,
    /// Replaces or deletes the key, so that the cluster ends up equal to the backup.
    Overwrite,
}

/// The summary of a completed restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The number of selected pairs in the backup.
    pub read: u64,
    /// The number of pairs written. Expired pairs are skipped. So are those that already matched
    /// the backup, except for raw pairs with a TTL.
    pub written: u64,
    /// The number of keys deleted.
    pub removed: u64,
    /// The keyspaces that the restore created.
    pub created_keyspaces: Vec<String>,
    /// The cluster's keyspaces that the restore skipped because they are not in the backup.
    pub skipped_keyspaces: Vec<String>,
    /// The reason why some of the backup's policies were not restored.
    pub skipped_policies: Option<String>,
    /// For a point-in-time restore, the timestamp after which raw writes may be missing, if any.
    pub raw_complete_ts: Option<TimeStamp>,
    /// The reasons why the data may differ from the source's, or is not safe from a flashback.
    pub warnings: Vec<String>,
}

/// Restores a backup.
///
/// # Errors
/// Returns [`Error::Conflict`] before any write if the cluster has a conflicting key and the policy
/// is [`OnConflict::Fail`]. Other errors may leave the restore partially applied. Call this
/// function again to resume the restore.
pub fn restore<'a>(
    client: &'a Client,
    repository: &'a Repository,
    manifest: &'a Manifest,
    options: &'a RestoreOptions,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<RestoreSummary>> {
    Box::pin(async move {
        let replay = Replay::of_backup(manifest.clone());
        let work = restore_pinned(client, repository, replay, options, progress);
        repository.with_pin(&manifest.header.name(), work).await
    })
}

/// Restores a pinned backup, as modified by its log.
pub(super) async fn restore_pinned(
    client: &Client,
    repository: &Repository,
    replay: Replay,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<RestoreSummary> {
    let (state, client) = &whole_cluster(&client.for_bulk_work()).await?;
    let keyspaces = match state.api_mode {
        ApiMode::V2 => Some(client.keyspaces().await?),
        ApiMode::V1 | ApiMode::V1Ttl => None,
    };
    let manifest = &replay.manifest;
    let plan =
        routes::plan(manifest, &options.target, options.keyspace.as_deref(), keyspaces.as_deref())?;
    let mut warnings = Vec::from_iter(replay.check_exact(&plan)?);
    let raw_complete_ts = replay.raw_complete_ts();
    let has_deadlines = replay.has_deadlines;
    let run = Run {
        client,
        repository,
        overlay: Arc::new(replay.overlay),
        source_ts: replay.ts,
        options,
        progress,
        read: AtomicU64::new(0),
        written: AtomicU64::new(0),
        removed: AtomicU64::new(0),
        has_kept_keys: AtomicBool::new(false),
    };

    // Fail if the backup has a key with no destination in the cluster.
    let steps = run.overlay.split(steps(manifest));
    for Blocked { key_mode, source, reason } in &plan.blocked {
        if let Some(key) = run.first_key(&select(&steps, *key_mode, source)).await? {
            return Err(Error::NoDestination(format!(
                "cannot restore {}: {reason}",
                display(&key)
            )));
        }
    }

    let mut tasks: Vec<(Step, &Target)> = Vec::new();
    for Route { key_mode, source, target } in &plan.routes {
        tasks.extend(select(&steps, *key_mode, source).into_iter().map(|step| (step, target)));
    }
    if options.on_conflict == OnConflict::Keep {
        tasks.retain(|(step, _)| step.chunk.is_some() || run.overlay.has_changes(step.key_set));
    }
    let key_modes = run.key_modes(*state, &tasks).await?;
    tasks.retain(|(step, _)| key_modes.contains(&step.key_set.key_mode()));

    if has_deadlines && !client.supports_deadlines().await? {
        run.check_deadlines(&tasks).await?;
    }

    // Fail before the first write if a chunk is missing.
    let stored_chunks = repository.chunks().await?;
    let mut needed = tasks.iter().filter_map(|(step, _)| step.chunk.as_ref());
    if let Some(missing) = needed.find(|chunk| !stored_chunks.contains(&chunk.id)) {
        repository.pairs(missing).await?;
    }

    progress.add_steps(tasks.len());
    if options.on_conflict == OnConflict::Fail {
        progress.add_steps(tasks.len());
        run.run_pass(&tasks, Pass::Check).await?;
    }

    // The checks have passed, so start to change the cluster.
    let routes = plan.routes.iter().filter(|route| key_modes.contains(&route.key_mode)).collect();
    let policies = run.restore_policies(manifest, &tasks, routes, state.api_mode).await?;
    warnings.extend(policies.unmet);
    if options.is_dry_run {
        run.run_pass(&tasks, Pass::Write).await?;
    } else {
        for keyspace in &plan.create {
            with_retries(async || client.create_keyspace(&keyspace.for_copy()).await).await?;
        }
        if state.api_mode == ApiMode::V2 {
            warnings.extend(run.restore_defaults(manifest).await?);
        }
        for batch in tasks.chunks(STEPS_PER_BATCH) {
            // Spreading only speeds up the restore. If the cluster has a problem, the writes report it.
            let _ = presplit::spread(client, state.api_mode, batch).await;
            run.run_pass(batch, Pass::Write).await?;
        }
    }

    // A restore of a prefix is an ordinary write to a keyspace that has its own history.
    if !options.is_dry_run && options.target == Target::all() && key_modes.contains(&KeyMode::Txn) {
        let is_repair = manifest.header.cluster == client.cluster_id()
            || run.has_kept_keys.load(Ordering::Relaxed);
        let history = if is_repair { History::Continues } else { History::Begins };
        warnings
            .extend(history::record(client, &history::ranges(&plan), replay.ts, history).await?);
    }

    Ok(RestoreSummary {
        read: run.read.into_inner(),
        written: run.written.into_inner(),
        removed: run.removed.into_inner(),
        created_keyspaces: plan.create.iter().map(|keyspace| keyspace.name.clone()).collect(),
        skipped_keyspaces: plan.skipped.clone(),
        skipped_policies: policies.skipped,
        raw_complete_ts,
        warnings,
    })
}

/// Returns the transactional or raw steps that overlap `range`, clipped to `range`.
fn select(steps: &[Step], key_mode: KeyMode, range: &KeyRange) -> Vec<Step> {
    let key_sets: &[KeySet] = if key_mode == KeyMode::Txn { &[KeySet::Txn] } else { &KeySet::RAW };
    key_sets.iter().flat_map(|&key_set| within(steps, key_set, range)).collect()
}

/// A pass over the target ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// Checks for keys that conflict with the backup.
    Check,
    /// Writes the differences, or only counts them in a dry run.
    Write,
}

struct Run<'a> {
    client: &'a Client,
    repository: &'a Repository,
    overlay: Arc<Overlay>,
    /// The source's timestamp that is restored.
    source_ts: TimeStamp,
    options: &'a RestoreOptions,
    progress: &'a Progress,
    read: AtomicU64,
    written: AtomicU64,
    removed: AtomicU64,
    /// Whether the cluster keeps a key that conflicts with the backup.
    has_kept_keys: AtomicBool,
}

impl Run<'_> {
    /// Returns the key modes that the cluster accepts.
    ///
    /// # Errors
    /// Returns `KeyModeConflict` if `tasks` contain data in any other key mode.
    async fn key_modes(
        &self,
        state: ClusterState,
        tasks: &[(Step, &Target)],
    ) -> Result<Vec<KeyMode>> {
        if state.api_mode == ApiMode::V2 {
            return Ok(vec![KeyMode::Txn, KeyMode::Raw]);
        }

        let mut needed = Vec::new();
        for key_mode in [KeyMode::Txn, KeyMode::Raw] {
            let steps = tasks
                .iter()
                .map(|(step, _)| step)
                .filter(|step| step.key_set.key_mode() == key_mode);
            if self.first_key(steps).await?.is_some() {
                needed.push(key_mode);
            }
        }

        let accepted = match (state.api_mode, state.key_mode) {
            (ApiMode::V1Ttl, _) => KeyMode::Raw,
            (_, Some(accepted)) => accepted,
            // The cluster has no key mode yet. The first write will set it.
            (_, None) => *needed.first().unwrap_or(&KeyMode::Txn),
        };

        match needed.iter().find(|&&mode| mode != accepted) {
            None => Ok(vec![accepted]),
            Some(other) => {
                let message = format!(
                    "cannot restore {other} data: the cluster accepts only {accepted} data"
                );
                Err(client::Error::refused(Code::KeyModeConflict, message).into())
            }
        }
    }

    /// Fails if `tasks` have a future deadline that the cluster's feature level does not allow.
    async fn check_deadlines(&self, tasks: &[(Step, &Target)]) -> Result<()> {
        let now_ms = self.client.timestamp().await?.physical_ms();
        let needs_deadline =
            |pair: &ExpiringPair| pair.expire_at_ms.is_some() && !is_expired(pair, now_ms);
        for (step, _) in tasks.iter().filter(|(step, _)| step.key_set == KeySet::Txn) {
            if self.source_pairs(step).await?.iter().any(needs_deadline) {
                return Ok(self.client.require_deadlines().await?);
            }
        }
        Ok(())
    }

    /// Gives the restored keyspaces the default kind of key of their source. Returns warnings.
    async fn restore_defaults(&self, manifest: &Manifest) -> Result<Vec<String>> {
        let RestoreOptions { target, keyspace, on_conflict, .. } = self.options;
        let has_prefix = *target != Target::all();
        let is_complete = manifest.header.keys == KeyForm::Full
            && !has_prefix
            && *on_conflict != OnConflict::Keep;
        let extent = if is_complete { Extent::AllKeys } else { Extent::SomeKeys };

        let selected = keyspace.as_deref().or(has_prefix.then_some(DEFAULT_NAME));
        let is_txn = manifest.header.api == ApiMode::V1
            && manifest.sections.iter().all(|section| section.key_set == KeySet::Txn);
        let key_mode = if is_txn { KeyMode::Txn } else { KeyMode::Raw };
        let wanted = defaults::of_source(&manifest.keyspaces, selected, key_mode);
        defaults::adopt(self.client, &wanted, extent).await
    }

    /// Restores the backup's policies. Placement rules move with their keys. The other policies
    /// name key ranges and keyspace IDs, so they fit only if all keys are restored unchanged.
    async fn restore_policies(
        &self,
        manifest: &Manifest,
        tasks: &[(Step, &Target)],
        mut routes: Vec<&Route>,
        api_mode: ApiMode,
    ) -> Result<Outcome> {
        if manifest.policies.is_empty() {
            return Ok(Outcome::default());
        }
        let Run { client, options, .. } = *self;
        let RestoreOptions { on_conflict, placement, .. } = *options;
        let is_partial = options.keyspace.is_some() || options.target != Target::all();
        let restore = async |wanted, on_conflict| {
            let outcome = if options.is_dry_run {
                policies::check(client, wanted, on_conflict, placement).await?
            } else {
                policies::restore(client, wanted, on_conflict, placement).await?
            };
            match outcome.skipped {
                Some(reason) if !is_partial && !options.may_skip_policies => {
                    Err(Error::PoliciesRejected(reason))
                }
                _ => Ok(outcome),
            }
        };

        if !is_partial && routes.iter().all(|route| route.target.from == route.target.to) {
            return restore(&manifest.policies, on_conflict).await;
        }

        // Without keyspaces, only the data shows which key mode the rules refer to.
        if manifest.header.api != ApiMode::V2 {
            let raw = tasks.iter().map(|(step, _)| step).filter(|step| step.key_set != KeySet::Txn);
            let is_raw = self.first_key(raw).await?.is_some();
            routes.retain(|route| (route.key_mode == KeyMode::Raw) == is_raw);
        }
        let mut wanted =
            policies::moved_rules(client, manifest, options, &routes, api_mode).await?;

        let moved = tasks.iter().filter(|(_, target)| target.from != target.to);
        let reason = if is_partial {
            "the restore selects a keyspace or a prefix"
        } else {
            "the keys have other keyspace prefixes in this cluster"
        };
        let on_conflict =
            if is_partial || self.first_key(moved.map(|(step, _)| step)).await?.is_some() {
                OnConflict::Keep
            } else {
                let others = manifest.policies.clone().into_iter();
                wanted.extend(others.filter(|((kind, _), _)| *kind != PolicyKind::PlacementRules));
                on_conflict
            };

        let mut outcome = restore(&wanted, on_conflict).await?;
        if wanted.len() < manifest.policies.len() {
            outcome.skipped.get_or_insert_with(|| reason.to_owned());
        }
        Ok(outcome)
    }

    /// Returns the first backup key in `steps`. The chunks must be read to find it, because a
    /// clipped step may contain none of its chunk's keys.
    async fn first_key(&self, steps: impl IntoIterator<Item = &Step>) -> Result<Option<Bytes>> {
        for step in steps {
            if let Some(pair) = self.source_pairs(step).await?.into_iter().next() {
                return Ok(Some(pair.key));
            }
        }
        Ok(None)
    }

    async fn run_pass(&self, tasks: &[(Step, &Target)], pass: Pass) -> Result<()> {
        let results = stream::iter(tasks).map(|(step, target)| self.run_step(step, target, pass));
        results.buffer_unordered(WRITERS).try_collect().await
    }

    async fn run_step(&self, step: &Step, target: &Target, pass: Pass) -> Result<()> {
        let range = target.range(&step.range);
        let now = self.client.timestamp().await?;
        let mut scanner = Scanner::new(Source::new(self.client, step.key_set, now), range);
        let mut expected = None;

        while let Some(page) = scanner.next().await? {
            // A key with a prefix of another length may be too long or empty.
            if pass == Pass::Check && page.pairs.is_empty() && target.from.len() == target.to.len()
            {
                continue;
            }

            // Load the chunk only when the first page needs it.
            let expected = match &mut expected {
                Some(expected) => expected,
                none => {
                    none.insert(self.expected_pairs(step, target).await?.into_iter().peekable())
                }
            };
            let is_before =
                |pair: &ExpiringPair| page.range.end.is_empty() || pair.key < page.range.end;
            let in_page: Vec<_> = std::iter::from_fn(|| expected.next_if(is_before)).collect();
            let read = in_page.len() as u64;

            let now_ms = match step.key_set {
                KeySet::Raw(_) => time_for_ttls(self.client, &in_page).await?,
                // The source may have renewed a key after the standby's checkpoint.
                KeySet::Txn if self.client.is_standby_follower() => self.source_ts.physical_ms(),
                // Expiry is judged in the scanned snapshot, so it causes no conflict.
                KeySet::Txn => now.physical_ms(),
            };
            let changes = changes(step.key_set.key_mode(), in_page, &page.pairs, now_ms);
            if self.options.on_conflict == OnConflict::Fail
                && let Some(key) = changes.conflict
            {
                return Err(Error::Conflict(key));
            }
            if pass == Pass::Write {
                self.read.fetch_add(read, Ordering::Relaxed);
                self.write(step.key_set, changes, &page.pairs).await?;
            }
        }

        self.progress.finish_step();
        Ok(())
    }

    /// Returns the backup's pairs in the step's range.
    async fn source_pairs(&self, step: &Step) -> Result<Vec<ExpiringPair>> {
        let mut pairs = match &step.chunk {
            Some(chunk) => self.repository.pairs(chunk).await?,
            None => Vec::new(),
        };
        pairs.retain(|pair| step.range.contains(&pair.key));

        if self.overlay.has_changes(step.key_set) {
            let overlay = Arc::clone(&self.overlay);
            let Step { key_set, range, .. } = step.clone();
            let applied =
                tokio::task::spawn_blocking(move || overlay.apply(key_set, &range, pairs));
            pairs = applied.await.expect("applying the log panicked")?;
        }
        Ok(pairs)
    }

    /// Like [`Run::source_pairs`], with the keys rewritten by `target`. Fails if a pair does not fit.
    async fn expected_pairs(&self, step: &Step, target: &Target) -> Result<Vec<ExpiringPair>> {
        let rewritten = self.source_pairs(step).await?.into_iter().filter_map(|pair| {
            let key = target.key(&pair.key)?;
            Some(ExpiringPair { key, ..pair })
        });
        rewritten.map(|pair| check_storable(step.key_set, &pair).map(|()| pair)).collect()
    }

    /// Applies `changes` to one scanned page of the cluster. `existing` holds the pairs that the
    /// page currently contains.
    async fn write(
        &self,
        key_set: KeySet,
        changes: Changes,
        existing: &[ExpiringPair],
    ) -> Result<()> {
        let Changes { mut puts, deletes, conflict } = changes;
        let keep_existing = self.options.on_conflict == OnConflict::Keep;
        if keep_existing {
            self.has_kept_keys.fetch_or(conflict.is_some(), Ordering::Relaxed);
            puts.retain(|put| existing.binary_search_by(|pair| pair.key.cmp(&put.key)).is_err());
        }
        let bytes = puts.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
        let (written, removed) = if self.options.is_dry_run {
            (puts.len() as u64, if keep_existing { 0 } else { deletes.len() as u64 })
        } else if keep_existing {
            (write_missing(self.client, key_set, puts).await?, 0)
        } else {
            let counts = (puts.len() as u64, deletes.len() as u64);
            write(self.client, key_set, puts, deletes).await?;
            counts
        };
        self.written.fetch_add(written, Ordering::Relaxed);
        self.removed.fetch_add(removed, Ordering::Relaxed);
        self.progress.add_bytes(bytes as u64);
        Ok(())
    }
}
