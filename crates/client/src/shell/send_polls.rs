//! Sends one request of a change feed to a store.

use proto::{
    internal::{
        ChangesRequest, FeedChange, FeedCheck, FeedExpiry, FeedOutcome, FeedPage, FeedPoll,
        change_feed_client::ChangeFeedClient,
    },
    kvrpcpb::{self, LockInfo},
};
use types::{
    Cf, Deadline, KeyMode, KeyRange, TimeStamp,
    changes::{
        Audit, BlockingLock, Change, Check, CheckKind, Checked, Digest, Expiry, Outcome, Page,
        Poll, Position, Request,
    },
};

use super::{Client, send, wire};
use crate::{
    KeyLayout,
    request::{Failure, StoreError, Target},
};

impl Client {
    pub(super) async fn send_polls(
        &self,
        target: &Target,
        request: &Request,
        layout: KeyLayout,
    ) -> Result<Vec<Result<Outcome, StoreError>>, Failure> {
        let connections = &self.inner.connections;
        let channel = connections.get(&target.address).map_err(Failure::NotSent)?.channel();
        let mut store = ChangeFeedClient::new(channel).max_decoding_message_size(usize::MAX);

        let limit = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
        let message = ChangesRequest {
            polls: request.polls.iter().map(|poll| self.poll_to_proto(poll, layout)).collect(),
            is_raw: request.key_mode == KeyMode::Raw,
            may_scan: request.may_scan,
            page_bytes: limit(request.limits.page_bytes),
            scan_records: limit(request.limits.scan_records),
            log_bytes: limit(request.limits.log_bytes),
            check: None,
        };
        let outcomes = match store.changes(message).await {
            Ok(response) => response.into_inner().outcomes,
            Err(status) => {
                let error = send::classify_status(&status)?;
                return Ok(vec![Err(error); request.polls.len()]);
            }
        };

        let parse = |(found, poll)| {
            outcome(found, poll)
                .inspect_err(|error| connections.on_store_error(&target.address, error))
        };
        let mut outcomes: Vec<_> = outcomes.into_iter().zip(&request.polls).map(parse).collect();

        for outcome in &mut outcomes {
            if let Ok(Outcome::Locked(locks)) = outcome
                && let Some(resolving) = self.resolve_foreign_blocking(locks)
            {
                *outcome = Err(resolving.await);
            }
        }
        Ok(outcomes)
    }

    /// Returns `None` if the store declines to wait.
    pub(super) async fn send_check(
        &self,
        target: &Target,
        check: &Check,
    ) -> Result<Option<Checked>, Failure> {
        let connections = &self.inner.connections;
        let channel = connections.get(&target.address).map_err(Failure::NotSent)?.channel();

        let range = |it: KeyRange| kvrpcpb::KeyRange { start_key: it.start, end_key: it.end };
        let regions = check.regions.iter();
        let message = ChangesRequest {
            is_raw: check.key_mode == KeyMode::Raw,
            check: Some(FeedCheck {
                cluster_id: self.cluster_id().0,
                ranges: check.ranges.iter().cloned().map(range).collect(),
                regions: regions
                    .flat_map(|it| [it.region_id.0, it.version, it.term, it.index])
                    .collect(),
                until_min: check.until_min.0,
                until_max: check.until_max.0,
                is_fresh: check.kind == CheckKind::Fresh,
                is_wait: check.kind == CheckKind::Wait,
            }),
            ..ChangesRequest::default()
        };
        match ChangeFeedClient::new(channel).changes(message).await {
            Ok(response) => {
                let checked = response.into_inner().checked;
                Ok(checked.map(|it| Checked { changed: it.changed, until: TimeStamp(it.until) }))
            }
            // The polls that follow get the same rejection, and handle it.
            Err(status) => {
                send::classify_status(&status)?;
                Ok((check.kind != CheckKind::Wait).then(|| Checked::all_changed(check)))
            }
        }
    }

    fn poll_to_proto(&self, poll: &Poll, layout: KeyLayout) -> FeedPoll {
        let mut context = poll.context;
        context.cluster_id = self.cluster_id();
        context.api_version = self.scope().api_version(layout, &poll.range.start);
        let mut context = wire::context(&context, layout);
        context.tinykv_knows_deadlines = poll.knows_deadlines;

        let expiry = |due: &Expiry| FeedExpiry { key: due.key.clone(), ts: due.ts.0 };
        FeedPoll {
            context: Some(context),
            start_key: poll.range.start.clone(),
            end_key: poll.range.end.clone(),
            since: poll.since.0,
            until_max: poll.until_max.0,
            is_fresh: poll.is_fresh,
            pushed: poll.pushed.iter().map(|ts| ts.0).collect(),
            position: poll.position.map(|position| position.encode()).unwrap_or_default(),
            with_contents: poll.with_contents,
            accepts_resets: poll.accepts_resets,
            follows_splits: poll.follows_splits,
            accepts_large_pages: poll.accepts_large_pages,
            audit_from: poll.audit_from.map(|position| position.encode()).unwrap_or_default(),
            due: poll.due.iter().map(expiry).collect(),
            list_below: poll.list_below.0,
        }
    }
}

fn outcome(outcome: FeedOutcome, poll: &Poll) -> Result<Outcome, StoreError> {
    match outcome {
        FeedOutcome { region_error: Some(error), .. } => {
            Err(wire::region_error(*error, &poll.context))
        }
        FeedOutcome { error, .. } if !error.is_empty() => Err(wire::rejection(&error)),
        FeedOutcome { page: Some(found), .. } => page(found)
            .map(Outcome::Page)
            .ok_or_else(|| StoreError::Nonsense("malformed page".to_owned())),
        FeedOutcome { locks, .. } if !locks.is_empty() => {
            Ok(Outcome::Locked(locks.into_iter().map(lock).collect()))
        }
        FeedOutcome { needs_scan: true, .. } => Ok(Outcome::NeedsScan),
        FeedOutcome { is_deferred: true, .. } => Ok(Outcome::Deferred),
        FeedOutcome { safe_point: 0, .. } => Ok(Outcome::NotReady),
        FeedOutcome { safe_point, .. } => Ok(Outcome::BelowSafePoint(TimeStamp(safe_point))),
    }
}

fn page(page: FeedPage) -> Option<Page> {
    let expiry = |it: FeedExpiry| Expiry { key: it.key, ts: TimeStamp(it.ts) };
    Some(Page {
        changes: page.changes.into_iter().map(change).collect::<Option<_>>()?,
        until: TimeStamp(page.until),
        has_more: page.has_more,
        position: Position::decode(&page.position).ok()??,
        delta: digest(&page.delta)?,
        scanned: if page.scanned.is_empty() { None } else { Some(digest(&page.scanned)?) },
        // The key outlives the response in a cursor, so it must not share the response's buffer.
        next_key: (!page.next_key.is_empty()).then(|| page.next_key.to_vec().into()),
        resets: page.resets.into_iter().map(|it| KeyRange::new(it.start_key, it.end_key)).collect(),
        audit: match page.audit {
            1 => Audit::Intact,
            2 => Audit::Deleted,
            _ => Audit::None,
        },
        expiries: page.expiries.into_iter().map(expiry).collect(),
        horizon: if page.horizon == 0 { TimeStamp::MAX } else { TimeStamp(page.horizon) },
    })
}

fn digest(bytes: &[u8]) -> Option<Digest> {
    Some(Digest(u128::from_be_bytes(bytes.try_into().ok()?)))
}

fn change(found: FeedChange) -> Option<Change> {
    let mut change = Change::new(found.key, (!found.is_delete).then_some(found.value));
    change.cf = Cf::from_byte(found.cf.try_into().ok()?)?;
    change.commit_ts = TimeStamp(found.commit_ts);
    change.expire_at_ms = (found.expire_at_ms != 0).then_some(found.expire_at_ms);
    change.deadline = Deadline::from_wire(found.deadline);
    change.delta = digest(&found.delta);
    Some(change)
}

fn lock(lock: LockInfo) -> BlockingLock {
    BlockingLock {
        key: lock.key,
        primary: lock.primary_lock,
        start_ts: TimeStamp(lock.lock_version),
        ttl_ms: lock.lock_ttl,
    }
}
