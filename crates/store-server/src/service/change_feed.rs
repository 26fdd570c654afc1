//! The `tinykv.internal.ChangeFeed` service (docs/internals/change-feed.md). A request is authorized
//! like a scan of its ranges, and its response counts against the same memory quota.

use futures_util::future::join_all;
use proto::{
    CallPermits,
    internal::{
        ChangesRequest, ChangesResponse, FeedChange, FeedCheck, FeedChecked, FeedExpiry,
        FeedOutcome, FeedPage, FeedPoll, change_feed_server::ChangeFeed,
    },
    kvrpcpb::{self, LockInfo},
};
use rpc::{
    convert,
    net::{
        acceptor::check_scope,
        listen::{Phase, until_draining},
    },
};
use storage::{ChangeBudget, ChangeView, ChangeWait, Error};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::{Request, Response, Status};
use types::{
    Bytes, ClusterId, Deadline, ErrorClass, KeyMode, KeyRange, RegionError, RegionId, TimeStamp,
    changes::{
        self, BlockingLock, Change, Check, CheckKind, Checked, Digest, Expiry, Limits, LogEnd,
        Outcome, Page, Poll, Position,
    },
    limits,
};

use crate::kv::{KvService, errors::ErrorResponse, reads::ReadBudget};

/// The number of pushed transactions that a poll can name. Each lock is compared with all of them.
const PUSHED_MAX: usize = 4096;

/// A store's change feed service.
#[derive(Clone, Debug)]
pub(crate) struct ChangeFeedService {
    kv: KvService,
    phase: watch::Receiver<Phase>,
}

impl ChangeFeedService {
    pub(crate) fn new(kv: KvService, phase: watch::Receiver<Phase>) -> ChangeFeedService {
        ChangeFeedService { kv, phase }
    }

    /// Returns `None` if the store declines to wait.
    async fn check(&self, mut check: Check, permits: Option<CallPermits>) -> Option<Checked> {
        let storage = self.kv.storage();
        let delay_max = check.kind.delay_max();
        match check.kind {
            CheckKind::Ordinary => {}
            CheckKind::Fresh => {
                if timeout(delay_max, storage.resolve_for(&mut check)).await.is_err() {
                    tracing::debug!("resolved-ts round for a change feed timed out");
                }
            }
            CheckKind::Wait => {
                let wait = storage.change_wait(check)?;
                if let Some(permits) = permits {
                    permits.release();
                }
                return tokio::select! {
                    checked = wait_for_change(wait) => checked,
                    () = sleep(delay_max) => Some(Checked::default()),
                    () = until_draining(self.phase.clone()) => None,
                };
            }
        }
        Some(storage.check_regions(&check))
    }
}

impl ChangeFeed for ChangeFeedService {
    async fn changes(
        &self,
        mut request: Request<ChangesRequest>,
    ) -> Result<Response<ChangesResponse>, Status> {
        check_scope(&request)?;
        if let Some(check) = request.get_mut().check.take() {
            let permits = request.extensions_mut().remove();
            let key_mode = if request.into_inner().is_raw { KeyMode::Raw } else { KeyMode::Txn };
            let check = parse_check(check, key_mode).map_err(Status::invalid_argument)?;
            let checked = self.check(check, permits).await;
            let checked = checked.map(|it| FeedChecked { changed: it.changed, until: it.until.0 });
            return Ok(Response::new(ChangesResponse { outcomes: Vec::new(), checked }));
        }

        let kv = self.kv.for_caller(&request);
        let request = parse_request(request.into_inner()).map_err(Status::invalid_argument)?;
        let count = request.polls.len();

        let views = request.polls.iter().map(|poll| take_view(&kv, request.key_mode, poll));
        let views = join_all(views).await;
        let read = move |budget: &ReadBudget<'_>| read_all(&request, &views, budget);
        let outcomes = match kv.reads().run(usize::MAX, None, read).await {
            Ok((mut outcomes, reservation)) => {
                if let Some(page) = outcomes.iter_mut().rev().find_map(|it| it.page.as_mut()) {
                    page.position = reservation.attach_to(std::mem::take(&mut page.position));
                }
                outcomes
            }
            Err(error) => vec![retry_later(&error); count],
        };
        Ok(Response::new(kv.redacted(ChangesResponse { outcomes, checked: None })))
    }
}

/// Returns `None` if the Raft log fails, or if the runtime shuts down.
async fn wait_for_change(mut wait: ChangeWait) -> Option<Checked> {
    /// One write can wake thousands of waits, which must not take a thread each.
    static THREADS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(4);

    loop {
        let permit = THREADS.acquire().await.ok()?;
        let read = move || {
            let _permit = permit;
            (wait.find_change(), wait)
        };
        let found;
        (found, wait) = spawn_blocking(read)
            .await
            .inspect_err(|error| tracing::debug!(%error, "a waiting change feed was interrupted"))
            .ok()?;
        match found {
            Ok(None) => wait.wake(sleep).await,
            Ok(checked) => return checked,
            // The consumer's next poll reports the error.
            Err(error) => {
                tracing::debug!(%error, "failed to read the Raft log for a waiting change feed");
                return None;
            }
        }
    }
}

async fn take_view(kv: &KvService, key_mode: KeyMode, poll: &Poll) -> Result<ChangeView, Error> {
    // A watch waits while a standby is closed, and then continues from its cursor.
    if key_mode == KeyMode::Txn {
        kv.fence().admit_read(TimeStamp::MAX)?;
    }
    if poll.is_fresh {
        let issued = kv.storage().check_allocated(poll.until_max).await?;
        issued.map_err(|error| Error::InvalidRequest(error.to_string()))?;
    }
    kv.storage().change_view(key_mode, poll).await
}

/// Reads the page of each poll. Fails only if the read pool interrupts the request.
fn read_all(
    request: &changes::Request,
    views: &[Result<ChangeView, Error>],
    read_budget: &ReadBudget<'_>,
) -> Result<Vec<FeedOutcome>, Error> {
    let mut budget = ChangeBudget::new(request);
    let mut outcomes = Vec::new();
    for (poll, view) in request.polls.iter().zip(views) {
        let view = view.as_ref().map_err(Error::clone);
        let outcome = view.and_then(|view| view.metered(read_budget.meter).read(poll, &mut budget));
        outcomes.push(match outcome {
            Ok(outcome) => outcome_to_proto(outcome),
            Err(error @ Error::Engine(engine::Error::Interrupted)) => return Err(error),
            // This store is stopping, and the feed can continue on another replica.
            Err(error) if error.class() == ErrorClass::Fatal && !error.is_corruption() => {
                retry_later(&error)
            }
            Err(error) => FeedOutcome::failed(&error),
        });
    }
    Ok(outcomes)
}

fn retry_later(error: &Error) -> FeedOutcome {
    let reason = error.to_string();
    let retry_after = limits::RETRY_READS_AFTER;
    FeedOutcome::failed(&RegionError::ServerIsBusy { reason, retry_after }.into())
}

fn parse_request(request: ChangesRequest) -> Result<changes::Request, String> {
    let mut limits = Limits::default();
    let count = request.polls.len();
    if count > limits.polls {
        return Err(format!("request has {count} polls, but the limit is {}", limits.polls));
    }

    let polls: Vec<Poll> = request.polls.into_iter().map(parse_poll).collect::<Result<_, _>>()?;
    let due_bytes: usize = polls.iter().flat_map(|poll| &poll.due).map(Expiry::size).sum();
    let due_bytes_max = 2 * limits.due_bytes();
    if due_bytes > due_bytes_max {
        return Err(format!(
            "request has {due_bytes} bytes of due keys, but the limit is {due_bytes_max}"
        ));
    }

    limits.page_bytes = request.page_bytes as usize;
    limits.scan_records = request.scan_records as usize;
    limits.log_bytes = request.log_bytes as usize;
    Ok(changes::Request {
        key_mode: if request.is_raw { KeyMode::Raw } else { KeyMode::Txn },
        may_scan: request.may_scan,
        limits,
        polls,
    })
}

fn parse_check(check: FeedCheck, key_mode: KeyMode) -> Result<Check, String> {
    let (regions, rest) = check.regions.as_chunks();
    if !rest.is_empty() {
        return Err("check has an incomplete region".to_owned());
    }
    if regions.len() > Check::REGIONS_MAX || check.ranges.len() > Check::RANGES_MAX {
        return Err(format!(
            "check has more than {} regions or {} ranges",
            Check::REGIONS_MAX,
            Check::RANGES_MAX
        ));
    }

    let log_end = |&[id, version, term, index]: &[u64; 4]| LogEnd {
        region_id: RegionId(id),
        version,
        term,
        index,
    };
    Ok(Check {
        kind: match (check.is_wait, check.is_fresh) {
            (true, _) => CheckKind::Wait,
            (false, true) => CheckKind::Fresh,
            (false, false) => CheckKind::Ordinary,
        },
        cluster_id: ClusterId(check.cluster_id),
        key_mode,
        regions: regions.iter().map(log_end).collect(),
        ranges: check
            .ranges
            .into_iter()
            .map(|it| KeyRange::new(it.start_key, it.end_key))
            .collect(),
        until_min: TimeStamp(check.until_min),
        until_max: TimeStamp(check.until_max),
    })
}

fn parse_poll(poll: FeedPoll) -> Result<Poll, String> {
    let expiry = |due: FeedExpiry| Expiry { key: due.key, ts: TimeStamp(due.ts) };
    Ok(Poll {
        context: convert::context(poll.context.as_ref()),
        range: KeyRange { start: poll.start_key, end: poll.end_key },
        since: TimeStamp(poll.since),
        until_max: TimeStamp(poll.until_max),
        is_fresh: poll.is_fresh,
        pushed: poll.pushed.into_iter().take(PUSHED_MAX).map(TimeStamp).collect(),
        position: decode_position(&poll.position)?,
        with_contents: poll.with_contents,
        accepts_resets: poll.accepts_resets,
        follows_splits: poll.follows_splits,
        accepts_large_pages: poll.accepts_large_pages,
        audit_from: decode_position(&poll.audit_from)?,
        knows_deadlines: poll.context.is_some_and(|context| context.tinykv_knows_deadlines),
        due: poll.due.into_iter().map(expiry).collect(),
        list_below: TimeStamp(poll.list_below),
    })
}

fn decode_position(bytes: &[u8]) -> Result<Option<Position>, String> {
    Position::decode(bytes).map_err(|error| format!("invalid log position: {error}"))
}

fn outcome_to_proto(outcome: Outcome) -> FeedOutcome {
    let mut out = FeedOutcome::default();
    match outcome {
        Outcome::Page(page) => out.page = Some(page_to_proto(page)),
        Outcome::NotReady => {}
        Outcome::Locked(locks) => out.locks = locks.into_iter().map(lock_to_proto).collect(),
        Outcome::NeedsScan => out.needs_scan = true,
        Outcome::Deferred => out.is_deferred = true,
        Outcome::BelowSafePoint(safe_point) => out.safe_point = safe_point.0,
    }
    out
}

fn page_to_proto(page: Page) -> FeedPage {
    let range = |it: KeyRange| kvrpcpb::KeyRange { start_key: it.start, end_key: it.end };
    let expiry = |it: Expiry| FeedExpiry { key: it.key, ts: it.ts.0 };
    FeedPage {
        changes: page.changes.into_iter().map(change_to_proto).collect(),
        until: page.until.0,
        has_more: page.has_more,
        position: page.position.encode(),
        delta: encode_digest(page.delta),
        scanned: page.scanned.map(encode_digest).unwrap_or_default(),
        next_key: page.next_key.unwrap_or_default(),
        resets: page.resets.into_iter().map(range).collect(),
        audit: page.audit as u32,
        expiries: page.expiries.into_iter().map(expiry).collect(),
        horizon: if page.horizon == TimeStamp::MAX { 0 } else { page.horizon.0 },
    }
}

fn change_to_proto(change: Change) -> FeedChange {
    FeedChange {
        cf: change.cf.to_byte().into(),
        key: change.key,
        is_delete: change.value.is_none(),
        value: change.value.unwrap_or_default(),
        commit_ts: change.commit_ts.0,
        expire_at_ms: change.expire_at_ms.unwrap_or(0),
        deadline: Deadline::to_wire(change.deadline),
        delta: change.delta.map(encode_digest).unwrap_or_default(),
    }
}

fn encode_digest(digest: Digest) -> Bytes {
    Bytes::copy_from_slice(&digest.0.to_be_bytes())
}

fn lock_to_proto(lock: BlockingLock) -> LockInfo {
    LockInfo {
        key: lock.key,
        primary_lock: lock.primary,
        lock_version: lock.start_ts.0,
        lock_ttl: lock.ttl_ms,
        ..LockInfo::default()
    }
}
