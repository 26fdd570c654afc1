//! Splits an operation into per-region requests and merges their responses.
//!
//! A point operation is a single request. A batch is sorted and split at region boundaries, and its
//! parts are sent concurrently. A range operation (scan, delete range, checksum) visits regions
//! sequentially, because each response determines where the next request starts. This module
//! delegates transactional commands to `txn/plan.rs`, which splits and merges them in the same way.
//!
//! Invariant: every response either advances a range operation or ends it. A response with keys out
//! of range or out of order is rejected as invalid, so a faulty store cannot make the client loop
//! forever.
//!
//! The functions here are pure. `call.rs` decides where and when to send requests.

use std::collections::{BTreeMap, HashMap};

use types::{Bytes, Code, KeyRange, key, key::successor, limits};

use crate::{
    Error, KeyLayout, Result,
    request::{Checksum, Direction, Pair, Request, Response},
    txn::{
        command::{Command, Count, Reply, TxnResponse},
        plan,
    },
};

/// The request key used to look up a request's region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RoutingKey {
    /// Selects the region that contains the key.
    At(Bytes),
    /// Selects the region that contains the keys immediately before this key. An empty key selects
    /// the last region.
    Before(Bytes),
}

/// Validates a user request, converts its keys to request keys, and splits it into requests that
/// respect the batch size limits. Splitting at region boundaries happens later, in `fit`.
pub(crate) fn prepare(request: Request, layout: KeyLayout) -> Result<Vec<Request>> {
    let to_request_key = |user: Bytes| -> Result<Bytes> {
        check_key(&user)?;
        Ok(layout.request_key(user))
    };

    Ok(match request {
        Request::Get { cf, key } => vec![Request::Get { cf, key: to_request_key(key)? }],
        Request::Ttl { cf, key } => vec![Request::Ttl { cf, key: to_request_key(key)? }],
        Request::Delete { cf, key } => vec![Request::Delete { cf, key: to_request_key(key)? }],
        Request::Put { cf, key, value, ttl_secs } => {
            check_value(&value)?;
            vec![Request::Put { cf, key: to_request_key(key)?, value, ttl_secs }]
        }
        Request::CompareAndSwap { cf, key, expected, new, ttl_secs } => {
            for value in expected.iter().chain(&new) {
                check_value(value)?;
            }
            vec![Request::CompareAndSwap { cf, key: to_request_key(key)?, expected, new, ttl_secs }]
        }
        Request::BatchGet { cf, keys } => chunks(sorted_keys(keys, to_request_key)?, Bytes::len)
            .map(|keys| Request::BatchGet { cf, keys })
            .collect(),
        Request::BatchDelete { cf, keys } => chunks(sorted_keys(keys, to_request_key)?, Bytes::len)
            .map(|keys| Request::BatchDelete { cf, keys })
            .collect(),
        Request::BatchPut { cf, pairs, ttl_secs } => {
            let mut last = BTreeMap::new();
            for Pair { key, value } in pairs {
                check_value(&value)?;
                last.insert(to_request_key(key)?, value); // the last value for a duplicate key wins
            }
            let pairs = last.into_iter().map(|(key, value)| Pair { key, value }).collect();
            chunks(pairs, |pair| pair.key.len() + pair.value.len())
                .map(|pairs| Request::BatchPut { cf, pairs, ttl_secs })
                .collect()
        }
        Request::Scan { range, limit, .. } if range.is_empty() || limit == 0 => Vec::new(),
        Request::DeleteRange { range, .. } | Request::Checksum { range } if range.is_empty() => {
            Vec::new()
        }
        Request::Scan { cf, range, limit, keys_only, direction } => {
            vec![Request::Scan {
                cf,
                range: layout.request_range(range),
                limit,
                keys_only,
                direction,
            }]
        }
        Request::DeleteRange { cf, range } => {
            vec![Request::DeleteRange { cf, range: layout.request_range(range) }]
        }
        Request::Checksum { range } => {
            vec![Request::Checksum { range: layout.request_range(range) }]
        }
        Request::Txn(command) => {
            plan::prepare(command, layout)?.into_iter().map(Request::Txn).collect()
        }
    })
}

pub(crate) fn check_key(key: &Bytes) -> Result<()> {
    if key.len() > limits::KEY_BYTES_MAX {
        let message = format!(
            "key is too large: {} bytes, the limit is {}",
            key.len(),
            limits::KEY_BYTES_MAX
        );
        return Err(Error::refused(Code::KeyTooLarge, message));
    }
    Ok(())
}

pub(crate) fn check_value(value: &Bytes) -> Result<()> {
    if value.len() > limits::VALUE_BYTES_MAX {
        let message = format!(
            "value is too large: {} bytes, the limit is {}",
            value.len(),
            limits::VALUE_BYTES_MAX
        );
        return Err(Error::refused(Code::ValueTooLarge, message));
    }
    Ok(())
}

fn sorted_keys(
    keys: Vec<Bytes>,
    to_request_key: impl Fn(Bytes) -> Result<Bytes>,
) -> Result<Vec<Bytes>> {
    let mut keys = keys.into_iter().map(to_request_key).collect::<Result<Vec<_>>>()?;
    keys.sort_unstable();
    keys.dedup();
    Ok(keys)
}

/// Splits `items` into chunks that stay within the key count and byte limits of one request. An
/// item that exceeds the byte limit gets its own chunk.
pub(crate) fn chunks<T>(items: Vec<T>, size: impl Fn(&T) -> usize) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut chunk = vec![items.next()?];
        let mut bytes = size(&chunk[0]);
        while chunk.len() < limits::CLIENT_BATCH_KEYS_MAX {
            let fits = |next: &T| bytes + size(next) <= limits::CLIENT_BATCH_BYTES_MAX;
            let Some(next) = items.next_if(fits) else { break };
            bytes += size(&next);
            chunk.push(next);
        }
        Some(chunk)
    })
}

/// Returns the key used to look up the region for `request`.
pub(crate) fn routing_key(request: &Request) -> RoutingKey {
    let first = |key: Option<&Bytes>| RoutingKey::At(key.cloned().unwrap_or_default());
    match request {
        Request::Get { key, .. }
        | Request::Put { key, .. }
        | Request::Delete { key, .. }
        | Request::CompareAndSwap { key, .. }
        | Request::Ttl { key, .. } => RoutingKey::At(key.clone()),
        Request::BatchGet { keys, .. } | Request::BatchDelete { keys, .. } => first(keys.first()),
        Request::BatchPut { pairs, .. } => first(pairs.first().map(|pair| &pair.key)),
        Request::Scan { range, direction: Direction::Reverse, .. } => {
            RoutingKey::Before(range.end.clone())
        }
        Request::Scan { range, .. }
        | Request::DeleteRange { range, .. }
        | Request::Checksum { range } => RoutingKey::At(range.start.clone()),
        Request::Txn(command) => plan::routing_key(command),
    }
}

/// Restricts `request` to `region`, and limits a scan to `page_size` pairs. The region must contain
/// the request's routing key.
///
/// Returns the request to send. For a batch, also returns a second request with the keys that
/// belong to other regions.
pub(crate) fn fit(
    request: &Request,
    region: &KeyRange,
    page_size: usize,
    layout: KeyLayout,
) -> Result<(Request, Option<Request>)> {
    if let Request::Txn(command) = request {
        let (part, rest) = plan::fit(command, region, page_size, layout)?;
        return Ok((Request::Txn(part), rest.map(Request::Txn)));
    }

    let in_region = |key: &Bytes| region.contains(&layout.region_key(key));
    let mut part = request.clone();
    let rest = match &mut part {
        Request::BatchGet { cf, keys } => {
            split(keys, in_region).map(|keys| Request::BatchGet { cf: *cf, keys })
        }
        Request::BatchDelete { cf, keys } => {
            split(keys, in_region).map(|keys| Request::BatchDelete { cf: *cf, keys })
        }
        Request::BatchPut { cf, pairs, ttl_secs } => split(pairs, |pair| in_region(&pair.key))
            .map(|pairs| Request::BatchPut { cf: *cf, pairs, ttl_secs: *ttl_secs }),
        Request::Scan { range, limit, .. } => {
            *limit = (*limit).min(page_size);
            *range = clamp(range, region, layout)?;
            None
        }
        Request::DeleteRange { range, .. } | Request::Checksum { range } => {
            *range = clamp(range, region, layout)?;
            None
        }
        Request::Get { .. }
        | Request::Put { .. }
        | Request::Delete { .. }
        | Request::CompareAndSwap { .. }
        | Request::Ttl { .. }
        | Request::Txn(_) => None,
    };
    Ok((part, rest))
}

/// Keeps the leading items that satisfy `in_region` and returns the rest, if any. `items` must be
/// sorted.
pub(crate) fn split<T>(items: &mut Vec<T>, in_region: impl Fn(&T) -> bool) -> Option<Vec<T>> {
    let rest = items.split_off(items.partition_point(in_region));
    (!rest.is_empty()).then_some(rest)
}

pub(crate) fn clamp(range: &KeyRange, region: &KeyRange, layout: KeyLayout) -> Result<KeyRange> {
    let bound = |bound: &Bytes| {
        layout.request_bound(bound).ok_or_else(|| Error::BadAnswer {
            who: "the scheduler".to_owned(),
            what: format!("region boundary {} is not a memcomparable key", key::display(bound)),
        })
    };
    Ok(range.intersect(&KeyRange { start: bound(&region.start)?, end: bound(&region.end)? }))
}

/// Splits a batch read in half, for use when the response exceeds the store's size limit. Leaves
/// the first half in `request` and returns the second half. Returns `None` if the request cannot be
/// split.
pub(crate) fn halve(request: &mut Request) -> Option<Request> {
    match request {
        Request::BatchGet { cf, keys } if keys.len() > 1 => {
            Some(Request::BatchGet { cf: *cf, keys: keys.split_off(keys.len() / 2) })
        }
        Request::Txn(command) => plan::halve(command).map(Request::Txn),
        _ => None,
    }
}

/// Accumulates the responses of a call into one result.
#[derive(Debug)]
pub(crate) enum Merge {
    /// The response to a point operation.
    Single(Option<Response>),
    /// The state of a batch get: the requested keys in the caller's order, and a map from user keys
    /// to the values found so far.
    Values { requested: Vec<Bytes>, found: HashMap<Bytes, Bytes> },
    /// The pairs scanned so far, in scan order.
    Pairs(Vec<Pair>),
    /// A write that returns no data.
    Done,
    /// The combined checksum of the disjoint ranges processed so far.
    Checksum(Checksum),
    /// The merged responses to a transactional command.
    Txn(Option<TxnResponse>),
}

impl Merge {
    /// Creates an empty accumulator for `request`, which must still contain user keys.
    pub(crate) fn new(request: &Request) -> Merge {
        match request {
            Request::Get { .. } | Request::Ttl { .. } | Request::CompareAndSwap { .. } => {
                Merge::Single(None)
            }
            Request::BatchGet { keys, .. } => {
                Merge::Values { requested: keys.clone(), found: HashMap::new() }
            }
            Request::Scan { .. } => Merge::Pairs(Vec::new()),
            Request::Checksum { .. } => Merge::Checksum(Checksum::default()),
            Request::Put { .. }
            | Request::BatchPut { .. }
            | Request::Delete { .. }
            | Request::BatchDelete { .. }
            | Request::DeleteRange { .. } => Merge::Done,
            // A count of an empty range sends no request.
            Request::Txn(Command::Count { .. }) => {
                Merge::Txn(Some(TxnResponse::ok(Reply::Counted(Count::default()))))
            }
            Request::Txn(_) => Merge::Txn(None),
        }
    }

    /// Merges the response to `sent`, which is the single-region part of `request`. For an
    /// unfinished range operation, returns the request for the remaining range.
    ///
    /// # Errors
    /// Returns the reason if the response is invalid.
    pub(crate) fn absorb(
        &mut self,
        request: &Request,
        sent: &Request,
        response: Response,
        layout: KeyLayout,
    ) -> Result<Option<Request>, String> {
        match (self, sent, response) {
            (Merge::Single(slot), Request::Get { .. }, response @ Response::Value(_))
            | (Merge::Single(slot), Request::Ttl { .. }, response @ Response::Ttl(_))
            | (
                Merge::Single(slot),
                Request::CompareAndSwap { .. },
                response @ Response::Swapped { .. },
            ) => {
                *slot = Some(response);
                Ok(None)
            }
            (Merge::Values { found, .. }, Request::BatchGet { .. }, Response::Pairs(pairs)) => {
                for pair in pairs {
                    found.insert(user_key(&pair.key, layout)?, pair.value);
                }
                Ok(None)
            }
            (Merge::Pairs(merged), Request::Scan { range, limit, .. }, Response::Pairs(pairs)) => {
                let mut next = request.clone();
                let Request::Scan {
                    range: remaining_range, limit: remaining_limit, direction, ..
                } = &mut next
                else {
                    return Err("got pairs for a request that is not a scan".to_owned());
                };
                let has_more = after_page(
                    (remaining_range, remaining_limit, *direction),
                    range,
                    *limit,
                    &pairs.iter().map(|pair| &pair.key).collect::<Vec<_>>(),
                )?;
                let next = has_more.then_some(next);

                for pair in pairs {
                    merged.push(Pair { key: user_key(&pair.key, layout)?, value: pair.value });
                }
                Ok(next)
            }
            (Merge::Checksum(sum), Request::Checksum { range }, Response::Checksum(part)) => {
                sum.crc64_xor ^= part.crc64_xor;
                sum.pairs = sum.pairs.saturating_add(part.pairs);
                sum.bytes = sum.bytes.saturating_add(part.bytes);
                Ok(after_range(request, range))
            }
            (Merge::Done, Request::DeleteRange { range, .. }, Response::Done) => {
                Ok(after_range(request, range))
            }
            (
                Merge::Done,
                Request::Put { .. }
                | Request::BatchPut { .. }
                | Request::Delete { .. }
                | Request::BatchDelete { .. },
                Response::Done,
            ) => Ok(None),
            (Merge::Txn(merged), Request::Txn(sent), Response::Txn(txn_response)) => {
                let Request::Txn(command) = request else {
                    return Err(format!("unexpected response type for {}", request.name()));
                };
                let next = plan::absorb(merged, command, sent, *txn_response, layout)?;
                Ok(next.map(Request::Txn))
            }
            (_, sent, _) => Err(format!("unexpected response type for {}", sent.name())),
        }
    }

    /// Returns the merged result after all requests have completed. Returns `None` if a point
    /// operation has no response, but `absorb` guarantees that this cannot happen.
    pub(crate) fn finish(&mut self) -> Option<Response> {
        match self {
            Merge::Single(response) => response.take(),
            Merge::Values { requested, found } => {
                let pair = |key: Bytes| found.get(&key).cloned().map(|value| Pair { key, value });
                Some(Response::Pairs(requested.drain(..).filter_map(pair).collect()))
            }
            Merge::Pairs(pairs) => Some(Response::Pairs(std::mem::take(pairs))),
            Merge::Done => Some(Response::Done),
            Merge::Checksum(sum) => Some(Response::Checksum(*sum)),
            // A command completes without any response only if it is a read of no keys or of an
            // empty range.
            Merge::Txn(merged) => {
                let empty = || TxnResponse::ok(Reply::Pairs(Vec::new()));
                Some(Response::Txn(Box::new(merged.take().unwrap_or_else(empty))))
            }
        }
    }
}

pub(crate) fn user_key(request: &Bytes, layout: KeyLayout) -> Result<Bytes, String> {
    layout
        .user_key(request)
        .ok_or_else(|| format!("key {} is outside the keyspace", key::display(request)))
}

/// Returns the request for the part of the range after `completed`, or `None` if the range is
/// finished.
fn after_range(request: &Request, completed: &KeyRange) -> Option<Request> {
    let mut next = request.clone();
    let (Request::DeleteRange { range, .. } | Request::Checksum { range }) = &mut next else {
        return None;
    };
    if completed.end == range.end {
        return None;
    }
    range.start = completed.end.clone();
    Some(next)
}

/// Validates `keys`, the response to a scan of the range `sent` with the limit `page_size`.
///
/// # Errors
/// Returns an error if there are more than `page_size` pairs, or if keys are out of range or out of
/// order.
pub(crate) fn check_page(
    sent: &KeyRange,
    page_size: usize,
    direction: Direction,
    keys: &[&Bytes],
) -> Result<(), String> {
    let in_order = |a: &&Bytes, b: &&Bytes| match direction {
        Direction::Forward => a < b,
        Direction::Reverse => a > b,
    };
    if keys.len() <= page_size
        && keys.is_sorted_by(in_order)
        && keys.iter().all(|key| sent.contains(key))
    {
        Ok(())
    } else {
        Err("pairs out of range or out of order".to_owned())
    }
}

/// Advances a scan's remaining range and limit past one page. `keys` is the response to a scan of
/// the range `sent` with the limit `page_size`. Returns false if the scan is complete.
///
/// # Errors
/// Returns an error if [`check_page`] rejects the response.
pub(crate) fn after_page(
    (range, limit, direction): (&mut KeyRange, &mut usize, Direction),
    sent: &KeyRange,
    page_size: usize,
    keys: &[&Bytes],
) -> Result<bool, String> {
    check_page(sent, page_size, direction, keys)?;
    *limit -= keys.len();
    if *limit == 0 {
        return Ok(false);
    }

    // Stores never truncate a response, so a short page means that the region is exhausted.
    match (direction, keys.last().copied().filter(|_| keys.len() == page_size)) {
        (Direction::Forward, Some(last)) => range.start = successor(last),
        // The reverse scan has reached the start key of the range. Stop here. The next request
        // would use this key as its end key, and an empty end key would mean an unbounded range.
        (Direction::Reverse, Some(last)) if *last == range.start => return Ok(false),
        (Direction::Reverse, Some(last)) => range.end = last.clone(),
        (Direction::Forward, None) if sent.end == range.end => return Ok(false),
        (Direction::Forward, None) => range.start = sent.end.clone(),
        (Direction::Reverse, None) if sent.start == range.start => return Ok(false),
        (Direction::Reverse, None) => range.end = sent.start.clone(),
    }
    Ok(!range.is_empty())
}
