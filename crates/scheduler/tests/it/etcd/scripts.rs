//! Runs the scripts in `tests/golden/etcd`.
//!
//! Keys are written `KEY`, `START..END`, `START..` or `PREFIX*`. A pair is printed as
//! `KEY=VALUE(CREATED/MODIFIED/VERSION)`, followed by `@LEASE` if it has a lease.

use std::{error::Error, fmt::Debug, fs, sync::Arc, time::Duration};

use goldenscript::{Context, Runner};
use scheduler::{
    Now, Response, Scheduler,
    etcd::{
        Compare, Delete, Event, Field, KeyValue, Keys, Notification, Op, Outcome, Put, Range,
        Relation, Reply, Sort, SortTarget, Txn, Watcher, Watchers,
    },
};
use types::{Bytes, Seen, StoreId, TimeStamp};

use super::{START, scheduler};

#[derive(goldenscript::Command)]
enum Command {
    /// Makes the following requests as a tenant, or as an unlimited caller. Example: caller app
    Caller(String),
    /// Runs a transaction. Example: txn "if version:a = 0; put a 1 lease=7; else; get a* limit=1"
    Txn(String),
    /// Example: grant 7 10
    Grant { id: i64, ttl: i64 },
    /// Example: revoke 7
    Revoke(i64),
    /// Example: renew 7
    Renew(i64),
    /// Prints a lease. Example: lease 7
    Lease(i64),
    /// Lists the leases.
    Leases,
    /// Example: compact 3
    Compact(i64),
    /// Creates a watcher. Example: watch "a* from=2 prev no_put"
    Watch(String),
    /// Prints the watchers' notifications.
    Poll,
    /// Advances the clock by some seconds, and ticks. Example: advance 5
    Advance(u64),
    /// Advances the txn safe point. Example: safe_point 42
    SafePoint(u64),
    /// Restarts the scheduler from a snapshot.
    Restart,
    /// Restarts the scheduler, and lets a store report an ID that the log does not know.
    RestartStale,
}

struct World {
    scheduler: Scheduler,
    now: Now,
    tenant: Option<String>,
    watchers: Watchers,
}

impl Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let scheduler = &mut self.scheduler;
        let now = self.now;
        let tenant = self.tenant.as_deref();

        match *command {
            Command::Txn(ref text) => {
                return Ok(show(scheduler.etcd_txn(now, tenant, &txn(text))?, outcome));
            }
            Command::Grant { id, ttl } => {
                return Ok(show(scheduler.etcd_grant(now, tenant, id, ttl)?, debug));
            }
            Command::Revoke(id) => return Ok(show(scheduler.etcd_revoke(now, tenant, id)?, debug)),
            Command::Renew(id) => {
                return Ok(show(scheduler.etcd_keep_alive(now, tenant, id)?, debug));
            }
            Command::Lease(id) => return Ok(show(scheduler.etcd_lease(now, tenant, id)?, debug)),
            Command::Leases => return Ok(show(scheduler.etcd_leases(now, tenant)?, debug)),
            Command::Compact(at) => return Ok(show(scheduler.etcd_compact(now, at)?, debug)),
            Command::Watch(ref text) => {
                let words: Vec<&str> = text.split(' ').collect();
                let watcher = Watcher {
                    keys: keys(words[0]),
                    next: number(&words, "from").unwrap_or(scheduler.etcd_revision() + 1),
                    no_put: words.contains(&"no_put"),
                    no_delete: words.contains(&"no_delete"),
                    prev_kv: words.contains(&"prev"),
                };
                return Ok(match self.watchers.create(number(&words, "id"), watcher) {
                    Ok(id) => format!("watcher {id}"),
                    Err(rejection) => rejection.to_string(),
                });
            }
            Command::Poll => {
                self.watchers
                    .feed(scheduler.etcd_changes(now, self.watchers.first_needed())?.value);
                let notifications = std::iter::from_fn(|| self.watchers.next_notification());
                return Ok(notifications.map(notification).collect::<Vec<_>>().join("\n"));
            }

            Command::Caller(ref name) => self.tenant = Some(name.clone()).filter(|n| n != "root"),
            Command::Advance(seconds) => {
                self.now.monotonic += Duration::from_secs(seconds);
                self.now.wall_ms += seconds * 1000;
                scheduler.tick(self.now);
            }
            Command::SafePoint(ts) => drop(scheduler.advance_txn_safe_point(now, TimeStamp(ts))?),
            Command::Restart | Command::RestartStale => {
                *scheduler = Scheduler::recover(scheduler.snapshot(), scheduler.position())?;
                if matches!(command, Command::RestartStale) {
                    scheduler.start_id_tso_recovery(now);
                    let seen = Seen { id: 1 << 20, ..Seen::default() };
                    let _ = scheduler.report_seen(now, StoreId(1), seen)?;
                }
            }
        }
        Ok(String::new())
    }
}

fn keys(text: &str) -> Keys {
    match (text.strip_suffix('*'), text.split_once("..")) {
        (Some(prefix), _) => Keys::with_prefix(prefix.as_bytes()),
        (_, Some((start, ""))) => Keys { start: bytes(start), end: bytes("\0") },
        (_, Some((start, end))) => Keys { start: bytes(start), end: bytes(end) },
        _ => Keys::one(bytes(text)),
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn option<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

fn number(words: &[&str], name: &str) -> Option<i64> {
    option(words, name).map(|text| text.parse().unwrap())
}

/// Parses statements that are separated by `;`. `nest` takes the rest as a nested transaction.
fn txn(text: &str) -> Txn {
    let (text, nested) = text.split_once("nest ").map_or((text, None), |(a, b)| (a, Some(b)));
    let mut parsed = Txn::default();
    let mut is_else = false;
    let mut ops = Vec::new();

    for statement in text.split(';') {
        match statement.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            ["if", subject, relation, operand] => {
                parsed.compares.push(compare(subject, relation, operand));
            }
            ["else"] => {
                parsed.success = std::mem::take(&mut ops);
                is_else = true;
            }
            ref words => ops.push(op(words)),
        }
    }

    ops.extend(nested.map(|text| Op::Txn(txn(text))));
    if is_else {
        parsed.failure = ops;
    } else {
        parsed.success = ops;
    }
    parsed
}

fn compare(subject: &str, relation: &str, operand: &str) -> Compare {
    let (field, selected) = subject.split_once(':').unwrap();
    let field = match field {
        "value" => Field::Value(bytes(operand)),
        "version" => Field::Version(operand.parse().unwrap()),
        "create" => Field::Create(operand.parse().unwrap()),
        "mod" => Field::Mod(operand.parse().unwrap()),
        "lease" => Field::Lease(operand.parse().unwrap()),
        other => panic!("unknown field {other}"),
    };
    let relation = match relation {
        "=" => Relation::Equal,
        "!=" => Relation::NotEqual,
        "<" => Relation::Less,
        ">" => Relation::Greater,
        other => panic!("unknown relation {other}"),
    };
    Compare { keys: keys(selected), relation, field }
}

fn op(words: &[&str]) -> Op {
    let prev_kv = words.contains(&"prev");
    let between =
        |min, max| number(words, min).unwrap_or(0)..=number(words, max).unwrap_or(i64::MAX);

    match words[0] {
        "put" => Op::Put(Put {
            key: bytes(words[1]),
            value: (words[2] != "keep_value").then(|| bytes(words[2])),
            lease: (!words.contains(&"keep_lease")).then(|| number(words, "lease").unwrap_or(0)),
            prev_kv,
        }),
        "delete" => Op::Delete(Delete { keys: keys(words[1]), prev_kv }),
        "get" => {
            let target = match option(words, "sort").unwrap_or("key") {
                "key" => SortTarget::Key,
                "version" => SortTarget::Version,
                "create" => SortTarget::Create,
                "mod" => SortTarget::Mod,
                "value" => SortTarget::Value,
                other => panic!("unknown sort target {other}"),
            };

            let order = if words.contains(&"desc") { Sort::Descending } else { Sort::Ascending };
            Op::Range(Range {
                keys: keys(words[1]),
                revision: number(words, "at"),
                created: between("min_create", "max_create"),
                modified: between("min_mod", "max_mod"),
                sort: order(target),
                limit: number(words, "limit").map_or(usize::MAX, |limit| limit as usize),
                keys_only: words.contains(&"keys_only"),
                count_only: words.contains(&"count_only"),
            })
        }
        other => panic!("unknown operation {other}"),
    }
}

fn show<T>(response: Response<Reply<T>>, render: fn(T) -> String) -> String {
    let Reply { revision, result } = response.value;
    format!("r{revision}: {}", result.map_or_else(|rejection| rejection.to_string(), render))
}

fn debug(value: impl Debug) -> String {
    format!("{value:?}")
}

fn outcome(found: Outcome) -> String {
    match found {
        Outcome::Range { kvs, count, more, .. } => {
            format!("[{}] of {count}{}", pairs(&kvs), if more { ", more" } else { "" })
        }
        Outcome::Put { prev_kv, .. } => format!("put [{}]", pairs(prev_kv.as_slice())),
        Outcome::Delete { deleted, prev_kvs, .. } => {
            format!("deleted {deleted} [{}]", pairs(&prev_kvs))
        }
        Outcome::Txn { succeeded, outcomes } => {
            let outcomes: Vec<String> = outcomes.into_iter().map(outcome).collect();
            format!("{} {{{}}}", if succeeded { "then" } else { "else" }, outcomes.join("; "))
        }
    }
}

fn pairs(kvs: &[Arc<KeyValue>]) -> String {
    let pair = |kv: &Arc<KeyValue>| {
        let KeyValue { key, value, create_revision, mod_revision, version, lease } = &**kv;
        let lease = if *lease == 0 { String::new() } else { format!("@{lease}") };
        let key = key.escape_ascii();
        let value = value.escape_ascii();
        format!("{key}={value}({create_revision}/{mod_revision}/{version}){lease}")
    };
    kvs.iter().map(pair).collect::<Vec<_>>().join(" ")
}

fn notification((id, notification): (i64, Notification)) -> String {
    let event = |event: &Event| {
        let kind = if event.is_delete() { "delete" } else { "put" };
        let kvs: Vec<_> = [event.kv.clone()].into_iter().chain(event.prev_kv.clone()).collect();
        format!("{kind} {}", pairs(&kvs))
    };
    match notification {
        Notification::Events(events) => {
            format!("watcher {id}: {}", events.iter().map(event).collect::<Vec<_>>().join(", "))
        }
        Notification::Compacted(revision) => format!("watcher {id}: compacted to {revision}"),
    }
}

#[test]
fn golden_scripts() {
    let mut scripts = 0;
    for script in fs::read_dir("tests/golden/etcd").unwrap() {
        let watchers = Watchers::default();
        let mut world = World { scheduler: scheduler(), now: START, tenant: None, watchers };
        goldenscript::run(&mut world, script.unwrap().path()).unwrap();
        scripts += 1;
    }
    assert!(scripts >= 8, "only {scripts} scripts were found");
}
