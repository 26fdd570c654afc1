//! Runs the golden scripts in `golden/raw`. Each script starts with a comment that states the
//! property it tests, followed by commands and their expected output.
//!
//! Regenerate the output with `UPDATE_GOLDENFILES=1 cargo test -p storage --test it golden::`, and
//! review the diff.
//!
//! Keys are plain strings. In API v2, `r0/name` is the raw key `name` in keyspace 0, `r1/name` is
//! the same key in keyspace 1, and `x0/name` is a transactional key. `size/N` stands for a string
//! of N bytes. By default, each command is sent to the region that contains its key. A script can
//! override the routing with `at=KEY`, `region=`, `peer=`, `cluster=`, `store=`, `version=`,
//! `conf_ver=`, `epoch=none` or `context=none`.

use std::{
    collections::BTreeMap,
    error::Error as StdError,
    fmt::Write as _,
    future::{self, Future},
    path::Path,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Waker},
    time::Duration,
};

use engine::{ColumnFamily, MemoryEngine};
use goldenscript::{ArgumentConsumer, Command, Runner};
use storage::{
    Error, KeyModePinner, KvPair, PinKeyModeFuture, Proposal, RawBatchScan, RawScan, Result,
    StorageOptions, Swapped, View,
};
use types::{
    ApiMode, ApiVersion, Bytes, ClusterId, KeyMode, KeyRange, PeerId, Region, RegionEpoch,
    RegionError, RegionId, RequestContext, StoreId, key, sync::Mutex,
};

use crate::support::{START_TIME_S, Store};

#[test]
fn scripts() {
    let dir = Path::new("tests/it/golden/raw");
    let mut scripts: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    scripts.sort();
    assert!(scripts.len() >= 25, "only {} scripts were found", scripts.len());

    for script in scripts {
        let text = std::fs::read_to_string(&script).unwrap();
        assert!(
            text.starts_with("# "),
            "{} must start with a comment that states the property it tests",
            script.display()
        );
        // Print the script name, so that it appears above any diff.
        println!("{}", script.display());
        goldenscript::run(&mut Script::default(), &script).unwrap();
    }
}

/// Runs the scripts of a course exercise. A failure prints the diff of the trace, and then the rule
/// that the script's first comment states.
pub(crate) fn check_rules(names: &[&str]) {
    for name in names {
        let path = format!("tests/it/golden/raw/{name}.txt");
        let text = std::fs::read_to_string(&path).unwrap();
        let rule = Vec::from_iter(text.lines().map_while(|line| line.strip_prefix("# "))).join(" ");
        let run = || goldenscript::run(&mut Script::default(), &path).unwrap();
        assert!(std::panic::catch_unwind(run).is_ok(), "violated rule: {rule}\nscript: {path}");
    }
}

type Fallible<T> = std::result::Result<T, Box<dyn StdError>>;

#[derive(Default)]
struct Script {
    store: Option<Store>,
    pinner: Option<Arc<TestPinner>>,
    views: BTreeMap<String, View>,
    /// Writes that were proposed while log fsyncs were blocked, each with the text of its script
    /// command.
    deferred: Vec<(String, PendingWrite)>,
}

enum PendingWrite {
    Done(Proposal<()>),
    Swapped(Proposal<Swapped>),
}

/// A fake scheduler that pins the key mode.
#[derive(Debug)]
struct TestPinner {
    pinned: Mutex<Option<KeyMode>>,
    down: bool,
    calls: AtomicU64,
}

impl KeyModePinner for TestPinner {
    fn pin_key_mode(&self, requested: KeyMode) -> PinKeyModeFuture {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if self.down {
            return Box::pin(future::ready(Err("connection refused".to_owned())));
        }
        let pinned = *self.pinned.lock().get_or_insert(requested);
        Box::pin(future::ready(Ok(pinned)))
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &goldenscript::Context) -> Fallible<String> {
        let mut args = command.consume_args();
        let output = match command.name.as_str() {
            "open" => self.open(&mut args),
            "restart" => self.restart(),
            "clock" => self.clock(&mut args),
            "put" | "delete" | "batch_put" | "batch_delete" | "delete_range" | "destroy"
            | "cas" => {
                let command_text = command.to_string();
                let deferred = context.tags.contains("deferred");
                if deferred {
                    self.store()?.block_syncs();
                }
                let write = self.write(&command.name, &mut args)?;
                if deferred {
                    self.deferred.push((command_text, write));
                    Ok(String::new())
                } else {
                    Ok(format!("{command_text} → {}\n", self.wait_and_format(write)))
                }
            }
            "commit" => self.commit(),
            "get" | "batch_get" | "ttl" | "scan" | "batch_scan" | "checksum" => {
                self.read(command, &mut args)
            }
            "view" => {
                let name = args.next_pos().ok_or("view NAME")?;
                let view = self.store()?.storage.view()?;
                self.views.insert(name.to_owned(), view);
                Ok(String::new())
            }
            "sweep" => self.sweep(&mut args),
            "dump" => self.dump(&mut args),
            "regions" => {
                let regions = self.store()?.storage.regions();
                Ok(regions.iter().map(|region| show_region(region) + "\n").collect())
            }
            "status" => self.status(),
            name => Err(format!("unknown command {name}").into()),
        }?;

        args.reject_next()?;
        Ok(output)
    }
}

impl Script {
    fn store(&self) -> Fallible<&Store> {
        Ok(self.store.as_ref().ok_or("open a store first")?)
    }

    fn open(&mut self, args: &mut ArgumentConsumer<'_>) -> Fallible<String> {
        let api: ApiMode = args.take_key("api").unwrap_or("v1").parse()?;
        self.pinner = args.take_key("scheduler").map(|pinner| {
            let pinned = match pinner {
                "raw" => Some(KeyMode::Raw),
                "txn" => Some(KeyMode::Txn),
                _ => None,
            };
            Arc::new(TestPinner {
                pinned: Mutex::new(pinned),
                down: pinner == "down",
                calls: AtomicU64::new(0),
            })
        });

        *self = Script { pinner: self.pinner.take(), ..Script::default() };
        self.store = Some(Store::with(api, Arc::new(MemoryEngine::new()), self.options()));
        Ok(String::new())
    }

    fn restart(&mut self) -> Fallible<String> {
        let old = self.store.take().ok_or("open a store first")?;
        old.storage.shutdown();
        self.views.clear();
        let engine = old.engine.clone();
        let disk = old.disk.clone();
        let clock = old.clock.clone();
        self.store = Some(Store::open(engine, disk, clock, self.options()));
        Ok(String::new())
    }

    fn options(&self) -> StorageOptions {
        let pinner = self.pinner.clone().map(|pinner| pinner as Arc<dyn KeyModePinner>);
        StorageOptions { key_mode_pinner: pinner, ..StorageOptions::default() }
    }

    fn clock(&mut self, args: &mut ArgumentConsumer<'_>) -> Fallible<String> {
        let clock = &self.store()?.clock;
        if let Some(ms) = args.take_key("advance_ms") {
            clock.advance(Duration::from_millis(ms.parse()?));
        }
        if let Some(s) = args.take_key("at_s") {
            clock.set_wall(Duration::from_secs(START_TIME_S + s.parse::<u64>()?));
        }
        Ok(String::new())
    }

    fn write(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> Fallible<PendingWrite> {
        let cf = args.take_key("cf").unwrap_or_default().to_owned();
        let ttls = parse_numbers(args.take_key("ttl"))?;
        let expected = args.take_key("expected").map(parse_value).transpose()?.flatten();
        let new = args.take_key("new").map(parse_value).transpose()?;
        let ctx_args = ContextArgs::take(args);

        let mut positional = Vec::new();
        let mut pairs = Vec::new();
        if name == "batch_put" {
            while let Some((key, value)) = args.next_key() {
                pairs.push(KvPair { key: parse_bytes(key)?, value: parse_bytes(value)? });
            }
        }
        while let Some(text) = args.next_pos() {
            positional.push(parse_bytes(text)?);
        }

        let first =
            pairs.first().map(|pair| &pair.key).or(positional.first()).cloned().unwrap_or_default();
        let ctx = ctx_args.context(self, &first)?;
        let storage = &self.store()?.storage;
        let mut positional = positional.into_iter();
        let mut next = || positional.next().unwrap_or_default();
        let ttl_s = ttls.first().copied().unwrap_or(0);

        Ok(match name {
            "put" => PendingWrite::Done(storage.raw_put(&ctx, &cf, next(), next(), ttl_s)),
            "batch_put" => PendingWrite::Done(storage.raw_batch_put(&ctx, &cf, pairs, &ttls)),
            "delete" => PendingWrite::Done(storage.raw_delete(&ctx, &cf, next())),
            "batch_delete" => {
                PendingWrite::Done(storage.raw_batch_delete(&ctx, &cf, positional.collect()))
            }
            "delete_range" => {
                PendingWrite::Done(storage.raw_delete_range(&ctx, &cf, next(), next()))
            }
            "destroy" => PendingWrite::Done(storage.unsafe_destroy_range(next(), next())),
            "cas" => {
                let new = new.ok_or("cas KEY expected=VALUE|none new=VALUE|none")?;
                PendingWrite::Swapped(storage.raw_compare_and_swap(
                    &ctx,
                    &cf,
                    next(),
                    expected,
                    new,
                    ttl_s,
                ))
            }
            _ => return Err("not a write".into()),
        })
    }

    fn wait_and_format(&self, write: PendingWrite) -> String {
        let store = self.store.as_ref().expect("a store should be open");
        match write {
            PendingWrite::Done(proposal) => {
                show(store.release_and_wait(proposal), |()| "ok".to_owned())
            }
            PendingWrite::Swapped(proposal) => show(store.release_and_wait(proposal), show_swapped),
        }
    }

    /// Unblocks log fsyncs and prints the results of the pending writes.
    fn commit(&mut self) -> Fallible<String> {
        let mut cx = Context::from_waker(Waker::noop());
        for (command_text, write) in &mut self.deferred {
            // A write that is waiting for the key mode is only proposed when it is polled.
            let pending = match write {
                PendingWrite::Done(proposal) => Pin::new(proposal).poll(&mut cx).is_pending(),
                PendingWrite::Swapped(proposal) => Pin::new(proposal).poll(&mut cx).is_pending(),
            };
            assert!(pending, "{command_text} completed before the fsync");
        }

        let mut out = String::new();
        for (command_text, write) in std::mem::take(&mut self.deferred) {
            writeln!(out, "{command_text} → {}", self.wait_and_format(write))?;
        }
        Ok(out)
    }

    fn read(&mut self, command: &Command, args: &mut ArgumentConsumer<'_>) -> Fallible<String> {
        let cf = args.take_key("cf").unwrap_or_default().to_owned();
        let view = match args.take_key("view") {
            Some(name) => self.views.get(name).ok_or("no such view")?.clone(),
            None => self.store()?.storage.view()?,
        };
        let limit = args.take_key("limit").map(str::parse).transpose()?.unwrap_or(100);
        let key_only = args.take_key("key_only") == Some("true");
        let reverse = args.take_key("reverse") == Some("true");
        let ctx_args = ContextArgs::take(args);

        let mut positional = Vec::new();
        while let Some(text) = args.next_pos() {
            positional.push(text);
        }
        let first = positional.first().copied().unwrap_or_default();
        let first = parse_bytes(first.split("..").next().unwrap_or_default())?;
        let ctx = ctx_args.context(self, &first)?;

        let at = |n: usize| positional.get(n).map_or(Ok(Bytes::new()), |text| parse_bytes(text));
        let ranges = || -> Fallible<Vec<KeyRange>> {
            let range = |text: &&str| {
                let (start, end) = text.split_once("..").ok_or("START..END")?;
                Ok(KeyRange { start: parse_bytes(start)?, end: parse_bytes(end)? })
            };
            positional.iter().map(range).collect()
        };

        let result = match command.name.as_str() {
            "get" => show(view.raw_get(&ctx, &cf, &first), |value| show_value(value.as_ref())),
            "batch_get" => {
                let keys = positional
                    .iter()
                    .map(|text| parse_bytes(text))
                    .collect::<Fallible<Vec<_>>>()?;
                show(view.raw_batch_get(&ctx, &cf, &keys), show_pairs)
            }
            "ttl" => show(view.raw_key_ttl(&ctx, &cf, &first), |ttl| match ttl {
                None => "none".to_owned(),
                Some(0) => "no expiry".to_owned(),
                Some(seconds) => format!("{seconds} s"),
            }),
            "scan" => {
                let scan = RawScan { cf, start: first, end: at(1)?, limit, key_only, reverse };
                show(view.raw_scan(&ctx, &scan), show_pairs)
            }
            "batch_scan" => {
                let scan =
                    RawBatchScan { cf, ranges: ranges()?, each_limit: limit, key_only, reverse };
                show(view.raw_batch_scan(&ctx, &scan), show_pairs)
            }
            "checksum" => show(view.raw_checksum(&ctx, &ranges()?), |sum| {
                format!("{:016x}, {} pairs, {} bytes", sum.checksum, sum.total_kvs, sum.total_bytes)
            }),
            _ => return Err("not a read".into()),
        };
        Ok(format!("{command} → {result}\n"))
    }

    fn sweep(&mut self, args: &mut ArgumentConsumer<'_>) -> Fallible<String> {
        let keys_max = args.next_pos().ok_or("sweep KEYS")?.parse()?;
        let store = self.store()?;
        let sweep = store.release_and_wait(store.storage.sweep_expired(keys_max))?;
        let end = if sweep.finished { ", finished" } else { "" };
        Ok(format!("examined {}, removed {}{end}\n", sweep.examined, sweep.removed))
    }

    /// Prints the contents of the engine.
    fn dump(&mut self, args: &mut ArgumentConsumer<'_>) -> Fallible<String> {
        let with_meta = args.next_pos() == Some("meta");
        let snapshot = self.store()?.engine.snapshot()?;
        let mut out = String::new();
        for cf in
            ColumnFamily::ALL.into_iter().filter(|cf| with_meta == (*cf == ColumnFamily::Meta))
        {
            let mut iter = snapshot.iter(cf, &KeyRange::all())?;
            let mut valid = iter.seek_to_first()?;
            while valid {
                // The metadata encoding is covered by other golden tests.
                let value = if with_meta { "…".to_owned() } else { key::display(iter.value()) };
                writeln!(out, "{} {} = {value}", cf.name(), key::display(iter.key()))?;
                valid = iter.next()?;
            }
        }
        Ok(if out.is_empty() { "empty\n".to_owned() } else { out })
    }

    fn status(&self) -> Fallible<String> {
        let mut out = String::new();
        match self.store()?.storage.key_mode() {
            Some(mode) => writeln!(out, "key mode {mode}")?,
            None => writeln!(out, "no key mode")?,
        }
        if let Some(pinner) = &self.pinner {
            let pinned = *pinner.pinned.lock();
            let pinned = pinned.map_or("none".to_owned(), |pinned| pinned.to_string());
            writeln!(
                out,
                "scheduler: pin requests {}, pinned {pinned}",
                pinner.calls.load(Ordering::Relaxed)
            )?;
        }
        Ok(out)
    }
}

/// The script arguments that override fields of the request context. They must be consumed before
/// the positional arguments.
struct ContextArgs<'a>(Vec<(&'static str, &'a str)>);

impl<'a> ContextArgs<'a> {
    const NAMES: [&'static str; 10] = [
        "at", "context", "cluster", "region", "peer", "store", "version", "conf_ver", "epoch",
        "api",
    ];

    fn take(args: &mut ArgumentConsumer<'a>) -> ContextArgs<'a> {
        ContextArgs(
            Self::NAMES.iter().filter_map(|name| Some((*name, args.take_key(name)?))).collect(),
        )
    }

    /// Builds the request context for `key` and applies the overrides.
    fn context(&self, script: &Script, key: &[u8]) -> Fallible<RequestContext> {
        let at = self
            .0
            .iter()
            .find(|(name, _)| *name == "at")
            .map(|(_, key)| parse_bytes(key))
            .transpose()?;
        let mut ctx = script.store()?.context(at.as_deref().unwrap_or(key));

        for (name, value) in &self.0 {
            match (*name, *value) {
                ("at", _) => {}
                ("context", "none") => {
                    ctx = RequestContext {
                        api_version: ctx.api_version,
                        ..RequestContext::default()
                    };
                }
                ("cluster", id) => ctx.cluster_id = ClusterId(id.parse()?),
                ("region", id) => ctx.region_id = RegionId(id.parse()?),
                ("peer", id) => ctx.peer_id = PeerId(id.parse()?),
                ("store", id) => ctx.store_id = StoreId(id.parse()?),
                ("version", version) => {
                    ctx.epoch =
                        Some(RegionEpoch { version: version.parse()?, ..RegionEpoch::FIRST });
                }
                ("conf_ver", conf_ver) => {
                    ctx.epoch =
                        Some(RegionEpoch { conf_ver: conf_ver.parse()?, ..RegionEpoch::FIRST });
                }
                ("epoch", "none") => ctx.epoch = None,
                ("api", "v1") => ctx.api_version = ApiVersion::V1,
                ("api", "v1ttl") => ctx.api_version = ApiVersion::V1Ttl,
                ("api", "v2") => ctx.api_version = ApiVersion::V2,
                (name, value) => return Err(format!("invalid value for {name}: {value}").into()),
            }
        }
        Ok(ctx)
    }
}

fn parse_numbers(text: Option<&str>) -> Fallible<Vec<u64>> {
    text.map_or(Ok(Vec::new()), |text| text.split('/').map(|number| Ok(number.parse()?)).collect())
}

/// Parses a value, where `none` means an absent value.
fn parse_value(text: &str) -> Fallible<Option<Bytes>> {
    if text == "none" { Ok(None) } else { parse_bytes(text).map(Some) }
}

fn parse_bytes(text: &str) -> Fallible<Bytes> {
    for prefix in *b"rx" {
        for keyspace in [0, 1] {
            if let Some(rest) = text.strip_prefix(&format!("{}{keyspace}/", char::from(prefix))) {
                return Ok([&[prefix, 0, 0, keyspace], rest.as_bytes()].concat().into());
            }
        }
    }
    if let Some(size) = text.strip_prefix("size/") {
        return Ok(vec![b'k'; size.parse()?].into());
    }
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

fn show<T>(result: Result<T>, show: impl FnOnce(T) -> String) -> String {
    match result {
        Ok(result) => show(result),
        Err(error) => {
            let mut out = format!("{} {:?}: {error}", error.code(), error.class());
            if let Error::Region(RegionError::EpochNotMatch { regions }) = &error {
                for region in regions {
                    let _ = write!(out, "; {}", show_region(region));
                }
            }
            out
        }
    }
}

fn show_value(value: Option<&Bytes>) -> String {
    value.map_or("none".to_owned(), |value| format!("\"{}\"", key::display(value)))
}

fn show_swapped(swapped: Swapped) -> String {
    let verb = if swapped.succeeded { "swapped" } else { "not swapped" };
    format!("{verb}, was {}", show_value(swapped.previous.as_ref()))
}

fn show_pairs(pairs: Vec<KvPair>) -> String {
    let mut out = format!("{} pairs", pairs.len());
    for KvPair { key, value } in pairs {
        let _ = write!(out, "\n  {} = \"{}\"", key::display(&key), key::display(&value));
    }
    out
}

fn show_region(region: &Region) -> String {
    let KeyRange { start, end } = &region.range;
    format!(
        "region {} [{}, {}) at {}",
        region.id,
        key::display(start),
        key::display(end),
        region.epoch
    )
}
