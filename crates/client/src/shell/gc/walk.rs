//! Visits a key range region by region, concurrently on all stores.
//!
//! Invariant: the visited parts tile the range, however stale or incomplete the routes are. Routes
//! only decide where the range is divided, and which parts run at the same time.

use std::{collections::BTreeMap, sync::OnceLock};

use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream,
};
use tokio::sync::Semaphore;
use types::{Bytes, KeyRange, StoreId};

use crate::{Error, Result};

/// The number of concurrent visits per store, and in total. Each holds one page of locks.
const STORE_VISITS_MAX: usize = 16;
const VISITS_MAX: usize = 256;

/// The number of pages whose failed parts may await a retry. Each has cost an operation timeout.
const FAILED_PAGES_MAX: usize = 16;

/// The end keys and the leaders of consecutive regions. The keys are request keys.
pub(super) type Routes = Vec<(Bytes, Option<StoreId>)>;

/// Parts of the range, by their presumed leader.
type Parts = BTreeMap<Option<StoreId>, Vec<KeyRange>>;

type RangeCall<'a, T> = dyn Fn(KeyRange) -> BoxFuture<'a, Result<T>> + Sync + 'a;

/// Calls `visit` for each part of `range`, and adds up the results. `load` returns the first page
/// of routes for a range. An unavailable part is retried once, after all other parts.
///
/// # Errors
/// Returns an error unless every part has succeeded.
pub(super) async fn walk<'a>(
    range: KeyRange,
    load: &RangeCall<'a, Routes>,
    visit: &RangeCall<'a, u64>,
) -> Result<u64> {
    let mut total = 0;
    let mut deferred = Parts::new();
    let mut failed_pages = 0;
    let mut rest = Some(range);
    while let Some(range) = rest {
        let parts;
        (parts, rest) = divide(range.clone(), load(range).await?);
        let results = visit_all(parts, visit).await;
        failed_pages += usize::from(results.iter().any(|(_, _, result)| result.is_err()));
        for (store, part, result) in results {
            match result {
                Ok(count) => total += count,
                Err(error) if !error.is_retryable() || failed_pages > FAILED_PAGES_MAX => {
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(?store, %error, "deferring a lock scan");
                    deferred.entry(store).or_default().push(part);
                }
            }
        }
    }

    for (_, _, result) in visit_all(deferred, visit).await {
        total += result?;
    }
    Ok(total)
}

/// Divides `range` at the ends of `routes`. Also returns the keys after the last route, if any.
fn divide(mut range: KeyRange, routes: Routes) -> (Parts, Option<KeyRange>) {
    let mut parts = Parts::new();
    for (end, leader) in routes {
        if end.is_empty() || (!range.end.is_empty() && end >= range.end) {
            parts.entry(leader).or_default().push(range);
            return (parts, None);
        }
        if end > range.start {
            let start = std::mem::replace(&mut range.start, end.clone());
            parts.entry(leader).or_default().push(KeyRange { start, end });
        }
    }
    if parts.is_empty() { ([(None, vec![range])].into(), None) } else { (parts, Some(range)) }
}

/// Returns the result of each part. After a failure, the store's remaining parts get the same
/// error without a visit, because each of them could wait for the whole timeout.
async fn visit_all(
    parts: Parts,
    visit: &RangeCall<'_, u64>,
) -> Vec<(Option<StoreId>, KeyRange, Result<u64>)> {
    let permits = &Semaphore::new(VISITS_MAX);
    let stores = parts.into_iter().map(|(store, parts)| async move {
        let failure = &OnceLock::<Error>::new();
        let visits = stream::iter(parts).map(|part| async move {
            let _permit = permits.acquire().await.expect("the semaphore is never closed");
            let result = match failure.get() {
                Some(error) => Err(error.clone()),
                None => visit(part.clone()).await,
            };
            if let Err(error) = &result {
                failure.get_or_init(|| error.clone());
            }
            (store, part, result)
        });
        visits.buffer_unordered(STORE_VISITS_MAX).collect::<Vec<_>>().await
    });
    join_all(stores).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures_util::FutureExt as _;
    use types::sync::Mutex;

    use super::*;

    /// Walks 3,000 regions on three stores, of which one region fails `failures` times. The routes
    /// of the last keys are missing.
    async fn walk_with_failures(failures: usize) -> Result<u64> {
        let key = |n: u64| Bytes::from(format!("{n:04}"));
        let load = |range: KeyRange| {
            let routes = (1..3000).map(|n| (key(n), Some(StoreId(n % 3))));
            let page: Routes = routes.filter(|(end, _)| *end > range.start).take(1024).collect();
            async move { Ok(page) }.boxed()
        };
        let [in_flight, peak, attempts] = &[0; 3].map(AtomicUsize::new);
        let visited = &Mutex::new(Vec::new());
        let visit = |part: KeyRange| {
            async move {
                peak.fetch_max(in_flight.fetch_add(1, Relaxed) + 1, Relaxed);
                tokio::task::yield_now().await;
                in_flight.fetch_sub(1, Relaxed);
                if part.contains(b"0500") && attempts.fetch_add(1, Relaxed) < failures {
                    return Err(Error::not_now("no leader".to_owned()));
                }
                visited.lock().push(part);
                Ok(1)
            }
            .boxed()
        };

        let total = walk(KeyRange::all(), &load, &visit).await?;
        assert!(KeyRange::all().subtract(visited.lock().clone()).is_empty());
        assert_eq!(peak.load(Relaxed), 3 * STORE_VISITS_MAX);
        Ok(total)
    }

    #[tokio::test]
    async fn every_part_succeeds_once_or_the_walk_fails() {
        assert_eq!(walk_with_failures(0).await, Ok(3000));
        assert_eq!(walk_with_failures(1).await, Ok(3000));
        assert!(walk_with_failures(2).await.is_err());
    }
}
