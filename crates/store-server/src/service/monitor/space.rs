//! Serves the pages of `tinykv du`. They are background reads, which the pacer slows down for clients.

use std::time::Duration;

use proto::internal::{MeasureSpaceRequest, PrefixSpace, SpaceCursor, SpacePage};
use storage::space::{Cursor, Query, Space};
use store_control::admission::Kind;
use tonic::Status;
use types::{ApiMode, KeyMode, TimeStamp};

use super::{LONG_READ_STEPS, unavailable};
use crate::kv::{KvService, admission::WORK, reads::ReadBudget};

/// The time after which a page ends.
const PAGE_TIME: Duration = Duration::from_millis(100);

pub(super) async fn measure(
    kv: &KvService,
    request: MeasureSpaceRequest,
) -> Result<SpacePage, Status> {
    let storage = kv.storage().clone();
    let api = storage.ident().api;
    let key_mode = storage.exclusive_key_mode();
    if api == ApiMode::V1 && key_mode.is_none() {
        // The first write chooses the key mode, so the cluster is empty.
        return Ok(SpacePage::default());
    }

    let SpaceCursor { key, newest_ts } = request.cursor.unwrap_or_default();
    let cursor = Cursor { key, newest_ts: newest_ts.map(TimeStamp) };
    let now_ts = match key_mode {
        Some(KeyMode::Raw) => TimeStamp::ZERO,
        Some(KeyMode::Txn) | None => storage.current_ts().await.map_err(unavailable)?,
    };
    let query = Query { api, key_mode, prefix: request.prefix, cursor, now_ts };

    // A replica that leads both before and after the snapshot has all its data in the snapshot.
    let start = query.range().start;
    let led_region = || {
        let view = storage.raft().views().at(&start).filter(|view| view.is_leader());
        view.map(|view| view.region).ok_or_else(|| Status::not_found("the store is not the leader"))
    };
    let before = led_region()?;
    let view = storage.view().map_err(unavailable)?;
    let region = before.range.intersect(&led_region()?.range);

    let clock = kv.reads().clock().clone();
    let scan = move |budget: &ReadBudget<'_>| {
        let page_end = clock.monotonic() + PAGE_TIME;
        view.metered(budget.meter).measure_space(&query, &region, &|| clock.monotonic() > page_end)
    };
    let read = kv.reads().run(LONG_READ_STEPS, None, scan);
    let work = kv.reads().admission().work(Kind::Background);
    let (page, _) = WORK.scope(work, read).await.map_err(unavailable)?;

    let prefixes = page.prefixes.into_iter().map(|(prefix, space)| {
        let Space { live_keys, live_bytes, old_versions, old_bytes } = space;
        PrefixSpace { prefix, live_keys, live_bytes, old_versions, old_bytes }
    });
    let cursor = page
        .next
        .map(|next| SpaceCursor { key: next.key, newest_ts: next.newest_ts.map(|ts| ts.0) });
    Ok(SpacePage { prefixes: prefixes.collect(), cursor })
}
