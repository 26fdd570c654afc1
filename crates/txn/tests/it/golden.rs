//! Runs the golden scripts in `tests/golden`. Each script starts with a comment that states the
//! property under test. It then lists commands, followed by their responses and the records they
//! wrote. The scripts in `anomaly/` are a good introduction.
//!
//! Regenerate the scripts with `UPDATE_GOLDENFILES=1 cargo test -p txn --test it golden::`, and
//! review every difference.
//!
//! START, COMMIT and similar arguments are timestamps: `12`, `5ms` for five milliseconds, or `max`.
//! `size/300` is a 300-byte value. The output omits record fields that are empty, zero or unknown.
//!
//! | command | description |
//! |---|---|
//! | `given START COMMIT a=1 delete/b lock/c` | prewrites and commits a transaction, as test setup |
//! | `get VERSION KEY`, `batch-get VERSION KEY…` | point reads, with options `isolation=rc\|rc-check-ts`, `resolved=START`, `committed=START`, `backup` and (`get` only) `commit-ts` |
//! | `scan VERSION from=a to=b limit=9 reverse keys sample=2` | range read, with the same options |
//! | `prewrite START a=1 insert/b=2 delete/c lock/d check-not-exists/e` | Prewrite, with options `primary=` (default: the first key), `ttl=`, `min-commit=`, `async`, `one-phase`, `max-commit=`, `retry`, `skip-check`, `exists=KEY`, `absent=KEY`, `assertions=fast` |
//! | `prewrite … for-update=TS` | pessimistic Prewrite, which expects locks on all keys except `unlocked=KEY` and `unique=KEY`; `expect=KEY@TS` requires a specific `for_update_ts` |
//! | `given … deadline=TS`, `prewrite … deadline=TS` | gives all values a deadline |
//! | `prewrite … generation=N` | Flush of a pipelined transaction |
//! | `read-flushed START KEY…` | BufferBatchGet |
//! | `commit START COMMIT KEY…` | Commit; `missing-is-success` selects the TinyKV course behaviour |
//! | `rollback START KEY…`, `cleanup START KEY now=TS` | BatchRollback and Cleanup |
//! | `check-txn-status START PRIMARY now=TS caller=TS` | CheckTxnStatus, with options `rollback-if-not-exist`, `force-sync-commit`, `resolving-pessimistic-lock`, `verify-is-primary` |
//! | `check-secondary-locks START KEY…` | CheckSecondaryLocks |
//! | `resolve START COMMIT KEY…`, `resolve-all START@COMMIT…` | ResolveLock for given keys or for the whole region; COMMIT 0 rolls back |
//! | `heartbeat START PRIMARY ttl=MS min-commit=TS` | TxnHeartBeat |
//! | `pessimistic-lock START FOR_UPDATE KEY…` | PessimisticLock, with options `primary=`, `ttl=`, `min-commit=`, `values`, `existence`, `only-if-exists`, `force`, `absent=KEY`, `shared` |
//! | `close-shared-lock KEY` | CloseSharedLock |
//! | `pessimistic-rollback START FOR_UPDATE KEY…` | PessimisticRollback, for the whole region if no keys are given |
//! | `scan-lock MAX_VERSION`, `gc SAFE_POINT limit=9`, `delete-keys` | ScanLock, GC and DeleteKeys over the range given by `from=` and `to=` |
//! | `ingest COMMIT RECEIVED a=1 delete/b` | Ingest |
//! | `fence START VERSION`, `revert START VERSION COMMIT bytes=9`, `lift START VERSION COMMIT` | the steps of a flashback over the range given by `from=` and `to=` |
//! | `records KEY`, `find-txn START` | MvccGetByKey and MvccGetByStartTs |
//! | `max-ts` | prints the highest read timestamp so far |
//! | `… deferred`, `apply` | `deferred` runs a command but leaves its changes pending, as if in the Raft log; `apply` applies them |

mod arguments;
pub(crate) mod format;

use std::{num::NonZeroU64, path::Path};

use goldenscript::Runner;
use txn::{
    Assertion, Error, Isolation, Key, Read, ScanOptions,
    commands::{
        AssertionLevel, BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Cleanup,
        CloseSharedLock, Command, Commit, DeleteKeys, Gc, Ingest, LiftFence, LockMode, MutationOp,
        PessimisticAction, PessimisticKey, PessimisticLock, PessimisticRollback, Prewrite,
        RaiseFence, ResolveLocks, RevertKeys, TxnHeartBeat, WakeUpMode,
    },
    find_locks,
    flashback::{Fence, Flashback},
    gc::find_garbage,
    mvcc::{find_keys, find_txn, records_of},
    pipelined::read_flushed,
};
use types::{Bytes, KeyRange, Modify, TimeStamp};

use crate::support::Store;
use arguments::{Arguments, Fallible, parse_ts};

#[test]
fn scripts() {
    let mut scripts = Vec::new();
    for entry in std::fs::read_dir("tests/golden").unwrap() {
        let dir = entry.unwrap().path();
        if dir.is_dir() {
            let dir = std::fs::read_dir(dir).unwrap();
            scripts.extend(dir.map(|entry| entry.unwrap().path()));
        }
    }
    scripts.sort();
    assert!(scripts.len() >= 100, "expected at least 100 scripts, found {}", scripts.len());

    for script in scripts {
        run(&script);
    }
}

fn run(script: &Path) {
    let text = std::fs::read_to_string(script).unwrap();
    assert!(
        text.starts_with("# "),
        "{} should start with a comment that states its property",
        script.display()
    );
    // Print the path, so that it appears above the diff if the script fails.
    println!("{}", script.display());
    goldenscript::run(&mut Script::default(), script).unwrap();
}

/// Runs the scripts of a course exercise. A failure prints the diff of the trace, and then the rule
/// that the script's first comment states.
pub(crate) fn check_rules(names: &[&str]) {
    for name in names {
        let path = format!("tests/golden/{name}.txt");
        let text = std::fs::read_to_string(&path).unwrap();
        let rule = Vec::from_iter(text.lines().map_while(|line| line.strip_prefix("# "))).join(" ");
        let run = || goldenscript::run(&mut Script::default(), &path).unwrap();
        assert!(std::panic::catch_unwind(run).is_ok(), "violated rule: {rule}\nscript: {path}");
    }
}

#[derive(Default)]
struct Script {
    store: Store,
    /// The command whose changes are not yet applied, as a tuple of its latched keys, its changes
    /// and the keys of its in-memory locks.
    pending: Option<(Vec<Bytes>, Vec<Modify>, Vec<Bytes>)>,
    /// True if the current command has the `deferred` flag, which defers applying its changes.
    defer_apply: bool,
}

impl Runner for Script {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, _: &goldenscript::Context) -> Fallible<String> {
        let mut args = Arguments::new(&line.args);
        self.defer_apply = args.flag("deferred");
        let response = self.execute(&line.name, &mut args)?;
        args.finish()?;
        if self.pending.is_none() && !self.store.concurrency.is_empty() {
            return Err("command left an in-memory lock behind".into());
        }

        let separator = if response.starts_with('\n') { "" } else { " " };
        let output = format!("{line} →{separator}{response}");
        Ok(if response.is_empty() { String::new() } else { format!("{}\n", output.trim_end()) })
    }
}

impl Script {
    fn execute(&mut self, name: &str, args: &mut Arguments<'_>) -> Fallible<String> {
        match name {
            "given" => self.given(args),
            "get" | "batch-get" | "scan" => self.read(name, args),
            "prewrite" => {
                let command = match NonZeroU64::new(args.number("generation", 0)?) {
                    Some(generation) => prewrite(args)?.into_flush(generation),
                    None => prewrite(args)?,
                };
                self.run_command(&command, |response| format::prewritten(&response))
            }
            "read-flushed" => {
                let pairs = read_flushed(&*self.store.snapshot(), args.ts()?, &args.keys())?;
                Ok(format::pairs(&pairs.into_iter().map(Ok).collect::<Vec<_>>(), false))
            }
            "close-shared-lock" => {
                self.run_command(&CloseSharedLock { key: args.key()? }, |()| "ok".into())
            }
            "commit" => {
                let missing_is_success = args.flag("missing-is-success");
                let start_ts = args.ts()?;
                let commit_ts = args.ts()?;
                let command = Commit { keys: args.keys(), start_ts, commit_ts, missing_is_success };
                self.run_command(&command, format::committed)
            }
            "rollback" => {
                let start_ts = args.ts()?;
                self.run_command(&BatchRollback { keys: args.keys(), start_ts }, |()| "ok".into())
            }
            "cleanup" => {
                let current_ts = args.ts_option("now")?;
                let start_ts = args.ts()?;
                let command = Cleanup { key: args.key()?, start_ts, current_ts };
                self.run_command(&command, |at| at.map_or("rolled back".into(), format::committed))
            }
            "check-txn-status" => self.check_txn_status(args),
            "check-secondary-locks" => {
                let start_ts = args.ts()?;
                let command = CheckSecondaryLocks { keys: args.keys(), start_ts };
                self.run_command(&command, |found| format::secondaries(&found))
            }
            "resolve" => {
                let txns = [(args.ts()?, args.ts()?)].into();
                self.run_command(&ResolveLocks { keys: args.keys(), txns }, format_resolved)
            }
            "resolve-all" => self.resolve_all(args),
            "heartbeat" => self.heartbeat(args),
            "pessimistic-lock" => {
                let command = pessimistic_lock(args)?;
                let wants_details = command.return_values || command.check_existence;
                let keys = command.keys();
                self.run_command(&command, |response| {
                    format::locked_keys(&keys, &response.results, wants_details)
                })
            }
            "pessimistic-rollback" => self.pessimistic_rollback(args),
            "scan-lock" => self.scan_lock(args),
            "gc" => self.gc(args),
            "delete-keys" => self.delete_keys(args),
            "ingest" => self.ingest(args),
            "fence" | "revert" | "lift" => self.flashback(name, args),
            "records" => self.records(&args.key()?),
            "find-txn" => {
                let snapshot = self.store.snapshot();
                let (key, _) = find_txn(&*snapshot, &KeyRange::all(), args.ts()?, 1000)?;
                Ok(format::value(key.as_ref()))
            }
            "max-ts" => Ok(format::ts(self.store.concurrency.max_ts())),
            "apply" => self.apply_pending(),
            _ => Err("unknown command".into()),
        }
    }

    /// Runs a write command, and formats its response and its changes.
    fn run_command<C: Command>(
        &mut self,
        command: &C,
        show: impl FnOnce(C::Response) -> String,
    ) -> Fallible<String> {
        let keys = command.keys();
        if let Some((latched, _, _)) = &self.pending
            && (self.defer_apply || keys.iter().any(|key| latched.contains(key)))
        {
            return Err("command would block on the pending command".into());
        }

        let outcome = match self.store.evaluate(command) {
            Ok(outcome) => outcome,
            Err(Error::Key(error)) => return Ok(format::error(&error)),
            Err(error) => return Err(error.into()),
        };
        let memory_lock_keys = C::memory_lock_keys(&outcome.response).to_vec();
        let response = show(outcome.response);

        if self.defer_apply {
            self.pending = Some((keys, outcome.changes, memory_lock_keys));
            return Ok(response);
        }
        self.store.apply(&outcome.changes);
        self.store.concurrency.release(&memory_lock_keys);
        Ok(format!("{response}\n{}", format::changes(&outcome.changes)?))
    }

    fn apply_pending(&mut self) -> Fallible<String> {
        let (_, changes, memory_lock_keys) =
            self.pending.take().ok_or("no pending command to apply")?;
        self.store.apply(&changes);
        self.store.concurrency.release(&memory_lock_keys);
        Ok(format!("ok\n{}", format::changes(&changes)?))
    }

    fn check_txn_status(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let command = CheckTxnStatus {
            current_ts: args.ts_option("now")?,
            caller_start_ts: args.ts_option("caller")?,
            rollback_if_not_exist: args.flag("rollback-if-not-exist"),
            force_sync_commit: args.flag("force-sync-commit"),
            resolving_pessimistic_lock: args.flag("resolving-pessimistic-lock"),
            verify_is_primary: args.flag("verify-is-primary"),
            lock_ts: args.ts()?,
            primary: args.key()?,
            ..CheckTxnStatus::default()
        };
        self.run_command(&command, |status| format::status(&status))
    }

    fn heartbeat(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let advise_ttl = args.number("ttl", 0)?;
        let min_commit_ts = args.ts_option("min-commit")?;
        let command =
            TxnHeartBeat { start_ts: args.ts()?, primary: args.key()?, advise_ttl, min_commit_ts };
        self.run_command(&command, |ttl| format!("ttl {ttl}"))
    }

    fn pessimistic_rollback(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let start_ts = args.ts()?;
        let for_update_ts = args.ts()?;
        let mut command = PessimisticRollback { keys: args.keys(), start_ts, for_update_ts };
        if command.keys.is_empty() {
            let filter = |lock: &txn::Lock| command.matches(lock);
            let snapshot = self.store.snapshot();
            let (locks, _) = find_locks(&*snapshot, &KeyRange::all(), filter, 100)?;
            command.keys = locks.into_iter().map(|(key, _)| key).collect();
        }
        self.run_command(&command, |()| "ok".into())
    }

    fn gc(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let range = args.range();
        let limit = args.number("limit", 100)? as usize;
        let safe_point = args.ts()?;
        let snapshot = self.store.snapshot();
        let (keys, _) = find_garbage(&*snapshot, &range, safe_point, 100, 1000)?;
        self.run_command(&Gc { keys, safe_point, limit }, format_unfinished)
    }

    fn delete_keys(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let range = args.range();
        let limit = args.number("limit", 100)? as usize;
        let keys = find_keys(&*self.store.snapshot(), &range, 100)?;
        self.run_command(&DeleteKeys { keys, limit }, format_unfinished)
    }

    fn ingest(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let commit_ts = args.ts()?;
        let received_ts = args.ts()?;
        let pairs = args.mutations()?.into_iter().map(|mutation| {
            (mutation.key, (mutation.op == MutationOp::Put).then_some(mutation.value))
        });
        self.run_command(&Ingest { pairs: pairs.collect(), commit_ts, received_ts }, |_| {
            "ok".into()
        })
    }

    fn flashback(&mut self, step: &str, args: &mut Arguments<'_>) -> Fallible<String> {
        let range = args.range();
        let bytes_max = args.number("bytes", 10_000)? as usize;
        let flashback = Flashback { start_ts: args.ts()?, version: args.ts()? };
        let fence = Fence { flashback, range };

        match step {
            "fence" => self.run_command(&RaiseFence(fence), |()| "ok".into()),
            "lift" => {
                self.run_command(&LiftFence { fence, commit_ts: args.ts()? }, |()| "ok".into())
            }
            _ => {
                let commit_ts = args.ts()?;
                let snapshot = self.store.snapshot();
                let (keys, _) = flashback.changed_keys(&*snapshot, &fence.range, commit_ts, 100)?;
                self.run_command(
                    &RevertKeys { flashback, keys, commit_ts, bytes_max },
                    format_unfinished,
                )
            }
        }
    }

    fn given(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let start_ts = args.ts()?;
        let commit_ts = args.ts()?;
        let mutations = args.mutations()?;
        let keys: Vec<Bytes> = mutations.iter().map(|mutation| mutation.key.clone()).collect();
        self.store.must_prewrite(&Prewrite {
            primary: keys.first().ok_or("`given` requires at least one key")?.clone(),
            mutations,
            start_ts,
            ..Prewrite::default()
        });
        self.store.run(&Commit { keys, start_ts, commit_ts, missing_is_success: false })?;
        Ok(String::new())
    }

    fn read(&self, name: &str, args: &mut Arguments<'_>) -> Fallible<String> {
        let isolation = match args.option("isolation") {
            None => Isolation::Snapshot,
            Some("rc") => Isolation::ReadCommitted,
            Some("rc-check-ts") => Isolation::ReadCommittedCheckTs,
            Some(other) => return Err(format!("unknown isolation level: {other}").into()),
        };
        let resolved = args.txns("resolved")?;
        let committed = args.txns("committed")?;
        let range = args.range();
        let key_only = args.flag("keys");
        let with_commit_ts = args.flag("commit-ts");
        let options = ScanOptions {
            reverse: args.flag("reverse"),
            key_only,
            sample_step: args.number("sample", 0)? as usize,
            ..ScanOptions::limit(args.number("limit", 100)? as usize)
        };

        let ignores_later_ingests = args.flag("backup");
        let version = args.ts()?;
        let read = Read {
            version,
            isolation,
            resolved: &resolved,
            committed: &committed,
            ignores_later_ingests,
            hints: None,
        };

        // Raise `max_ts`, then check the in-memory locks, then take the snapshot. This order
        // guarantees that a concurrent commit either gets a higher timestamp or blocks the read
        // with its lock.
        self.store.concurrency.raise_max_ts(version);
        let keys = args.keys();
        let in_memory = match name {
            "scan" => self.store.concurrency.check_range(&range, &read),
            _ => keys.iter().try_for_each(|key| self.store.concurrency.check_key(key, &read)),
        };
        if let Err(error) = in_memory {
            return Ok(format!("{}, in memory", format::error(&error)));
        }

        let snapshot = self.store.snapshot();
        if name == "scan" {
            return match read.scan(&*snapshot, &range, &options) {
                Err(Error::NeedsTimestamp) => Ok("needs a timestamp".into()),
                found => Ok(format::pairs(&found?, key_only)),
            };
        }
        if name == "batch-get" {
            let found = read.batch_get(&*snapshot, &keys)?.into_iter();
            let pairs: Vec<_> =
                found.map(|(key, found)| found.map(|version| version.into_pair(key))).collect();
            return Ok(format::pairs(&pairs, false));
        }

        let [key] = &keys[..] else { return Err("`get` requires exactly one key".into()) };
        match read.find(&*snapshot, key) {
            Ok(Some(found)) => {
                let mut output = format::text(&found.value) + &format::until(found.deadline);
                if with_commit_ts {
                    output += &format!(", commit-ts {}", format::ts(found.commit_ts));
                }
                Ok(output)
            }
            Ok(None) => Ok(format::value(None)),
            Err(Error::NeedsTimestamp) => Ok("needs a timestamp".into()),
            Err(Error::Key(error)) => Ok(format::error(&error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Scans the region for the transactions' locks and then resolves them, as the gRPC service
    /// does.
    fn resolve_all(&mut self, args: &mut Arguments<'_>) -> Fallible<String> {
        let mut txns = std::collections::BTreeMap::new();
        for txn in args.keys() {
            let txn = String::from_utf8(txn.to_vec())?;
            let (start_ts, commit_ts) = txn.split_once('@').ok_or("expected START@COMMIT")?;
            txns.insert(parse_ts(start_ts)?, parse_ts(commit_ts)?);
        }
        let snapshot = self.store.snapshot();
        let filter = |lock: &txn::Lock| txns.contains_key(&lock.start_ts);
        let (locks, _) = find_locks(&*snapshot, &KeyRange::all(), filter, 100)?;
        let keys = locks.into_iter().map(|(key, _)| key).collect();
        self.run_command(&ResolveLocks { keys, txns }, format_resolved)
    }

    fn scan_lock(&self, args: &mut Arguments<'_>) -> Fallible<String> {
        let range = args.range();
        let limit = args.number("limit", 100)? as usize;
        let max_version = args.ts()?;
        self.store.concurrency.raise_max_ts(max_version);
        if let Err(error) = self.store.concurrency.check_no_lock(&range, max_version) {
            return Ok(format!("{}, in memory", format::error(&error)));
        }

        let filter = |lock: &txn::Lock| lock.start_ts <= max_version;
        let (locks, next) = find_locks(&*self.store.snapshot(), &range, filter, limit)?;
        let mut output: Vec<_> = locks
            .into_iter()
            .map(|(key, lock)| format::lock_info(&lock.info(&Key::new(key))))
            .collect();
        output.extend(next.map(|next| format!("next key {}", format::text(&next))));
        Ok(if output.is_empty() { "none".into() } else { output.join("; ") })
    }

    fn records(&self, key: &Bytes) -> Fallible<String> {
        let found = records_of(&*self.store.snapshot(), key)?;
        let mut lines = vec![String::new()];
        lines.extend(found.lock.iter().map(|lock| format!("lock: {}", format::lock(lock))));
        let writes = found.writes.iter();
        lines.extend(
            writes.map(|(at, write)| format!("{}: {}", format::ts(*at), format::write(write))),
        );
        let values = found.values.iter();
        lines.extend(
            values.map(|(at, value)| format!("value {}: {}", format::ts(*at), format::text(value))),
        );
        Ok(if lines.len() == 1 { "none".into() } else { lines.join("\n  ") })
    }
}

fn format_resolved(locks: usize) -> String {
    format!("{locks} resolved")
}

fn format_unfinished(keys: Vec<Bytes>) -> String {
    if keys.is_empty() { "done".into() } else { format!("remaining: {}", format::text_list(&keys)) }
}

fn prewrite(args: &mut Arguments<'_>) -> Fallible<Prewrite> {
    let start_ts = args.ts()?;
    let for_update_ts = args.ts_option("for-update")?;
    let unlocked = args.key_options("unlocked");
    let unique = args.key_options("unique");
    let exist = args.key_options("exists");
    let absent = args.key_options("absent");
    let expected = args.options("expect");
    let primary = args.key_option("primary");
    let secondaries = args.key_options("secondary");
    let assertion_level = match args.option("assertions") {
        None => AssertionLevel::Strict,
        Some("fast") => AssertionLevel::Fast,
        Some("off") => AssertionLevel::Off,
        Some(other) => return Err(format!("unknown assertion level: {other}").into()),
    };

    let command = Prewrite {
        start_ts,
        for_update_ts,
        assertion_level,
        lock_ttl: args.number("ttl", 0)?,
        min_commit_ts: args.ts_option("min-commit")?,
        max_commit_ts: args.ts_option("max-commit")?,
        use_async_commit: args.flag("async"),
        try_one_pc: args.flag("one-phase"),
        is_retry: args.flag("retry"),
        skip_constraint_check: args.flag("skip-check"),
        ..Prewrite::default()
    };

    let mut mutations = args.mutations()?;
    for mutation in &mut mutations {
        let key = &mutation.key;
        mutation.pessimistic = match for_update_ts {
            TimeStamp::ZERO => PessimisticAction::Skip,
            _ if unlocked.contains(key) => PessimisticAction::Skip,
            _ if unique.contains(key) => PessimisticAction::DoConstraintCheck,
            _ => PessimisticAction::DoPessimisticCheck,
        };
        if exist.contains(key) {
            mutation.assertion = Assertion::Exist;
        } else if absent.contains(key) {
            mutation.assertion = Assertion::NotExist;
        }
    }

    let keys: Vec<Bytes> = mutations.iter().map(|mutation| mutation.key.clone()).collect();
    let mut for_update_ts_constraints = Vec::new();
    for expected in expected {
        let (key, at) = expected.split_once('@').ok_or("expected KEY@TS")?;
        let index = keys
            .iter()
            .position(|candidate| candidate == key)
            .ok_or("`expect` names a key that has no mutation")?;
        for_update_ts_constraints.push((index, parse_ts(at)?));
    }

    let primary = primary.or(keys.first().cloned()).unwrap_or_default();
    let others = || keys.iter().filter(|&key| *key != primary).cloned().collect();
    Ok(Prewrite {
        secondaries: if secondaries.is_empty() { others() } else { secondaries },
        mutations,
        primary,
        for_update_ts_constraints,
        ..command
    })
}

fn pessimistic_lock(args: &mut Arguments<'_>) -> Fallible<PessimisticLock> {
    let start_ts = args.ts()?;
    let for_update_ts = args.ts()?;
    let absent = args.key_options("absent");
    let primary = args.key_option("primary");
    let command = PessimisticLock {
        start_ts,
        for_update_ts,
        ttl: args.number("ttl", 0)?,
        min_commit_ts: args.ts_option("min-commit")?,
        mode: if args.flag("shared") { LockMode::Shared } else { LockMode::Exclusive },
        return_values: args.flag("values"),
        check_existence: args.flag("existence"),
        lock_only_if_exists: args.flag("only-if-exists"),
        wake_up_mode: if args.flag("force") { WakeUpMode::ForceLock } else { WakeUpMode::Normal },
        ..PessimisticLock::default()
    };

    let mut keys = args.keys();
    keys.extend(absent.iter().cloned());
    let primary = primary.or(keys.first().cloned()).unwrap_or_default();
    let to_pessimistic_key =
        |key: Bytes| PessimisticKey { should_not_exist: absent.contains(&key), key };
    Ok(PessimisticLock {
        keys: keys.into_iter().map(to_pessimistic_key).collect(),
        primary,
        ..command
    })
}
