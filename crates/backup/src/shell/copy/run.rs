//! Executes the tasks of a copy: the checks that precede the first write, and then the comparison,
//! writing and verification of each page.

use client::{ExpiringPair, Keyspace, keyspace::DEFAULT_NAME};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use runtime::{Clock as _, RateLimiter, real::RealClock};
use tokio::time::{Instant, sleep};
use types::{
    ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp,
    key::{display, successor},
    sync::Mutex,
};

use super::{
    Action, Error, Options, Result, Summary,
    diff::{Diff, diff},
    plan::Task,
    reader::{Cluster, Page, Reader},
    tso_lag, wait_for_tso,
};
use crate::{
    KeySet, Progress,
    shell::{
        defaults::{self, Extent},
        write::write_at,
    },
};

/// The number of concurrent tasks. Each holds a page of each cluster, or at most 32 MiB.
const WORKERS: usize = 8;

/// The number of pairs in a task's first page, when their size is still unknown.
const FIRST_PAGE_PAIRS: usize = 4;

/// How often a page is read back. A delayed write shifts expiry times, and must be repeated.
const READ_BACKS_MAX: usize = 3;

/// The purpose of a comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Fails on a conflict, and writes nothing.
    Check,
    /// Counts the differences, and handles them according to the [`Action`].
    Main,
    /// Checks a written page, and repairs it.
    ReadBack,
}

/// The state that the tasks of one copy share.
pub(super) struct Run<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    options: &'a Options,
    progress: &'a Progress,
    read_ts: TimeStamp,
    rate: Option<Mutex<RateLimiter>>,
    started: Instant,
    summary: Mutex<Summary>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        source: &'a Cluster,
        target: &'a Cluster,
        options: &'a Options,
        progress: &'a Progress,
        read_ts: TimeStamp,
    ) -> Run<'a> {
        Run {
            source,
            target,
            options,
            progress,
            read_ts,
            rate: options.bytes_per_second.map(|bytes| Mutex::new(RateLimiter::new(bytes.max(1)))),
            started: Instant::now(),
            summary: Mutex::default(),
        }
    }

    /// Runs `tasks`. `keyspaces` are the keyspaces that the target lacks.
    pub(super) async fn execute(
        &self,
        tasks: &[Task<'_>],
        keyspaces: &[Keyspace],
    ) -> Result<Summary> {
        self.progress.add_steps(tasks.len());
        if self.options.action == Action::Verify {
            self.run_pass(tasks, Pass::Main).await?;
        } else {
            // Fail now if the final wait would be too long.
            tso_lag(self.source.timestamp().await?, self.target.timestamp().await?)?;
            self.check_empty_key(tasks).await?;
            self.check_deadlines(tasks).await?;
            self.check_target(tasks).await?;

            for keyspace in keyspaces {
                self.target
                    .retry(async || self.target.client.create_keyspace(&keyspace.for_copy()).await)
                    .await?;
            }
            if self.target.api_mode == ApiMode::V2 {
                self.copy_defaults().await?;
            }
            self.run_pass(tasks, Pass::Main).await?;
            // Raw values can be newer than the start of the copy.
            wait_for_tso(self.source, self.target, self.progress).await?;
        }

        let new_keyspaces = keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect();
        Ok(Summary { new_keyspaces, ..self.summary.lock().clone() })
    }

    /// Fails if the copy would write the empty key, which TiKV can store and tinykv cannot.
    async fn check_empty_key(&self, tasks: &[Task<'_>]) -> Result<()> {
        for task in tasks.iter().filter(|task| task.rewrite.range(&task.range).start.is_empty()) {
            let key = &task.range.start;
            let range = KeyRange::new(key.clone(), successor(key));
            if self.source.first_key(task.key_set, range, self.read_ts).await?.is_some() {
                let message = "the source has a value for the empty key";
                return Err(Error::new(Code::InvalidRequest, message).with_help(
                    "tinykv can store the empty key only in a keyspace. Nothing was changed.",
                    "delete that key in the source, select other keys with --prefix, or copy into \
                     a cluster in API mode v2",
                ));
            }
        }
        Ok(())
    }

    /// Fails if the source has a deadline that the target's feature level does not allow.
    async fn check_deadlines(&self, tasks: &[Task<'_>]) -> Result<()> {
        if self.target.supports_deadlines().await? || !self.source.supports_deadlines().await? {
            return Ok(());
        }
        for task in tasks.iter().filter(|task| task.key_set == KeySet::Txn) {
            let mut reader = self.read_source(task);
            while let Some(page) = reader.next().await? {
                if page.pairs.iter().any(|pair| pair.expire_at_ms.is_some()) {
                    return self
                        .target
                        .retry(async || self.target.client.require_deadlines().await)
                        .await;
                }
                self.throttle(&page).await;
            }
        }
        Ok(())
    }

    /// Gives the copied keyspaces the default kind of key of their source.
    async fn copy_defaults(&self) -> Result<()> {
        let Options { keyspace, prefix, key_mode, .. } = self.options;
        let is_complete =
            self.source.api_mode == ApiMode::V2 && prefix.is_empty() && key_mode.is_none();
        let extent = if is_complete { Extent::AllKeys } else { Extent::SomeKeys };

        let selected = keyspace.as_deref().or((!prefix.is_empty()).then_some(DEFAULT_NAME));
        let key_mode = key_mode.or(self.source.key_mode).unwrap_or(KeyMode::Raw);
        let wanted = defaults::of_source(&self.source.keyspaces, selected, key_mode);
        let warnings = defaults::adopt(&self.target.client, &wanted, extent).await;
        self.summary.lock().warnings =
            warnings.map_err(|error| Error::at(self.target.name, error))?;
        Ok(())
    }

    /// Fails if the copy would destroy data that the user probably wants to keep.
    async fn check_target(&self, tasks: &[Task<'_>]) -> Result<()> {
        if self.options.action == Action::Add {
            self.progress.add_steps(tasks.len());
            return self.run_pass(tasks, Pass::Check).await;
        }

        let mut is_occupied = false;
        for task in tasks {
            if self
                .source
                .first_key(task.key_set, task.range.clone(), self.read_ts)
                .await?
                .is_some()
            {
                return Ok(());
            }
            is_occupied = is_occupied || self.is_occupied(task).await?;
        }
        if is_occupied {
            let message = "the source has no keys to copy, so the copy would only delete keys";
            return Err(Error::new(Code::RestoreOccupied, message).with_help(
                "The clusters may be swapped, or the key mode may be wrong. Nothing was changed.",
                "check the options, or delete the keys with `tinykv delete --prefix`",
            ));
        }
        Ok(())
    }

    /// Returns whether the target has a key in the range of `task`.
    async fn is_occupied(&self, task: &Task<'_>) -> Result<bool> {
        let range = task.rewrite.range(&task.range);
        let now = self.target.timestamp().await?;
        Ok(self.target.first_key(task.key_set, range, now).await?.is_some())
    }

    async fn run_pass(&self, tasks: &[Task<'_>], pass: Pass) -> Result<()> {
        let results = stream::iter(tasks).map(async |task| {
            if pass != Pass::Check || self.is_occupied(task).await? {
                Box::pin(self.run_task(task, pass)).await?;
            }
            self.progress.finish_step();
            Ok(())
        });
        results.buffer_unordered(WORKERS).try_collect().await
    }

    fn read_source(&self, task: &Task<'_>) -> Reader<'a> {
        Reader::new(self.source, task.key_set, task.range.clone(), self.read_ts, FIRST_PAGE_PAIRS)
    }

    async fn run_task(&self, task: &Task<'_>, pass: Pass) -> Result<()> {
        let mut reader = self.read_source(task);
        while let Some(page) = reader.next().await? {
            let page = rewrite(task, page);
            let different = self.compare(task.key_set, &page, pass).await?;
            if different.is_some() && pass == Pass::Main && self.options.action != Action::Verify {
                self.read_back(task.key_set, &page).await?;
            }
            self.throttle(&page).await;
        }
        Ok(())
    }

    async fn read_back(&self, key_set: KeySet, page: &Page) -> Result<()> {
        let mut attempts = 0;
        while let Some(key) = self.compare(key_set, page, Pass::ReadBack).await? {
            attempts += 1;
            if attempts == READ_BACKS_MAX {
                let message = format!("key {} differs after it was copied", display(&key));
                return Err(Error::new(Code::WriteConflict, message).with_help(
                    "Another client is probably writing to the target.",
                    "stop the target's writers, and run the copy again",
                ));
            }
        }
        Ok(())
    }

    /// Compares `page` with the target, and handles the differences. Returns a key that differed.
    async fn compare(&self, key_set: KeySet, page: &Page, pass: Pass) -> Result<Option<Bytes>> {
        let now = self.target.timestamp().await?;
        let limit = page.pairs.len().max(1);
        let mut reader = Reader::new(self.target, key_set, page.range.clone(), now, limit);

        let mut remaining = &page.pairs[..];
        let mut different = None;
        while let Some(found) = reader.next().await? {
            let count = remaining.partition_point(|pair| found.range.contains(&pair.key));
            let now_ms = match key_set {
                // A key that has expired in either snapshot may be absent from that one.
                KeySet::Txn => now.max(self.read_ts).physical_ms(),
                KeySet::Raw(_) => RealClock::new().wall_ms(),
            };
            let diff = diff(key_set.key_mode(), &remaining[..count], &found.pairs, now_ms);
            remaining = &remaining[count..];

            different = different.or_else(|| diff.different.first().cloned());
            if pass == Pass::Main {
                let mut summary = self.summary.lock();
                summary.keys += count as u64;
                summary.differences += diff.different.len() as u64;
                summary.different_key = summary.different_key.take().or_else(|| different.clone());
            }
            self.apply(key_set, diff, pass).await?;
        }
        Ok(different)
    }

    async fn apply(&self, key_set: KeySet, diff: Diff, pass: Pass) -> Result<()> {
        let deletes = match (self.options.action, diff.conflict) {
            (Action::Verify, _) => return Ok(()),
            (Action::Add, Some(key)) => return Err(conflict(&key)),
            (Action::Add, None) => Vec::new(),
            (Action::Overwrite, _) => diff.deletes,
        };
        match pass {
            Pass::Check => return Ok(()),
            Pass::Main => {
                let mut summary = self.summary.lock();
                summary.written += diff.puts.len() as u64;
                summary.removed += deletes.len() as u64;
            }
            Pass::ReadBack => {}
        }

        // The reader has computed raw expiry times from the local clock, so its error cancels out.
        let now_ms = RealClock::new().wall_ms();
        let written = write_at(&self.target.client, key_set, diff.puts, deletes, now_ms).await;
        written.map_err(|error| Error::at(self.target.name, error))
    }

    /// Records that `page` was read, and waits as long as the rate limit requires.
    async fn throttle(&self, page: &Page) {
        let bytes = page.pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum();
        self.progress.add_bytes(bytes);
        if let Some(rate) = &self.rate {
            let delay = rate.lock().consume(self.started.elapsed(), bytes);
            sleep(delay).await;
        }
    }
}

/// Converts a page of the source to the target's keys.
fn rewrite(task: &Task<'_>, page: Page) -> Page {
    let pairs = page.pairs.into_iter();
    let pairs =
        pairs.filter_map(|pair| Some(ExpiringPair { key: task.rewrite.key(&pair.key)?, ..pair }));
    Page { range: task.rewrite.range(&page.range), pairs: pairs.collect() }
}

fn conflict(key: &[u8]) -> Error {
    let message = format!(
        "key {} exists in the target, but the source lacks it or has another value",
        display(key)
    );
    Error::new(Code::RestoreOccupied, message).with_help(
        "The target holds other data, or the source has changed since an earlier copy.",
        "pass --overwrite to replace and delete such keys, or narrow the copy with --prefix",
    )
}
