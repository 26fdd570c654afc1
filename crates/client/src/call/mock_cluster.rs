//! A minimal mock cluster for testing calls. It has region metadata, a single data map, a simulated
//! clock and a queue of faults to inject. It validates requests as a real store does.

use std::collections::{BTreeMap, BinaryHeap};

use types::{Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::*;
use crate::{
    request::{Checksum, Direction, Pair, Route, TimeToLive},
    txn::mock_store::{MockTxnStore, accessed_keys},
};

/// A fault to inject into a store request or a scheduler query.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The request is served normally.
    None,
    /// The store returns this error without executing the request.
    Store(StoreError),
    /// The connection fails, so the request is never sent.
    NotSent,
    /// The request is executed, but the response is lost.
    ResponseLost,
    /// The request is lost and not executed. The client cannot distinguish this fault from
    /// `ResponseLost`.
    RequestLost,
    /// The store returns this response without executing the request.
    Response(Response),
    /// The scheduler query fails with this error.
    Scheduler(Error),
    /// The scheduler returns this route instead of the correct one.
    Route(Route),
    /// The request times out, but is delayed rather than lost. The store executes it just before
    /// serving the next request.
    Late,
    /// A region splits at this user key before the request arrives.
    Split(&'static str),
    /// The client crashes. The flag is true if the request was sent before the crash.
    Crash(bool),
}

pub(crate) struct MockCluster {
    pub(crate) regions: Vec<(Region, StoreId)>,
    /// The raw data, keyed by request key.
    pub(crate) data: BTreeMap<Bytes, Bytes>,
    pub(crate) layout: KeyLayout,
    pub(crate) options: CallOptions,
    pub(crate) cache: RegionCache,
    pub(crate) now: Duration,
    /// Faults to inject. Each store request or region query consumes one.
    pub(crate) faults: VecDeque<Fault>,
    /// The fault to inject into every request once `faults` is empty.
    pub(crate) default_fault: Fault,
    /// If set, every scheduler query fails with this error, including store address lookups.
    pub(crate) scheduler_error: Option<Error>,
    pub(crate) log: Vec<String>,
    pub(crate) in_flight_max: usize,
    next_region: u64,
    /// The maximum number of pairs in a response. Larger responses are rejected, to simulate a
    /// store's response size limit.
    pub(crate) pairs_max: usize,
    /// The code of the error for a response that exceeds `pairs_max`.
    pub(crate) too_large_code: Code,
    /// The transactional (MVCC) data.
    pub(crate) txn_store: MockTxnStore,
    /// Delayed requests that have not reached the store yet.
    late: Vec<(Target, Request)>,
    /// Whether the client has crashed.
    pub(crate) is_crashed: bool,
}

/// Returns region `id` with three peers, on stores 1, 2 and 3.
pub(crate) fn region(id: u64, start: &Bytes, end: &Bytes, version: u64) -> Region {
    let peer = |store: u64| Peer {
        id: PeerId(id * 10 + store),
        store_id: StoreId(store),
        role: PeerRole::Voter,
    };
    Region {
        id: RegionId(id),
        range: KeyRange { start: start.clone(), end: end.clone() },
        epoch: RegionEpoch { conf_ver: 1, version },
        peers: [1, 2, 3].map(peer).into(),
    }
}

impl MockCluster {
    /// Creates a cluster with regions split at the user keys `bounds`. Store 1 leads all regions.
    pub(crate) fn new(layout: KeyLayout, bounds: &[&'static str]) -> MockCluster {
        let mut cluster = MockCluster {
            regions: vec![(region(1, &Bytes::new(), &Bytes::new(), 1), StoreId(1))],
            data: BTreeMap::new(),
            layout,
            options: CallOptions::default(),
            cache: RegionCache::new(),
            now: Duration::from_secs(1000),
            faults: VecDeque::new(),
            default_fault: Fault::None,
            scheduler_error: None,
            log: Vec::new(),
            in_flight_max: 0,
            next_region: 2,
            pairs_max: usize::MAX,
            too_large_code: Code::ResponseTooLarge,
            txn_store: MockTxnStore::default(),
            late: Vec::new(),
            is_crashed: false,
        };

        for bound in bounds {
            cluster.split(Bytes::from_static(bound.as_bytes()));
        }
        cluster
    }

    pub(crate) fn faults(mut self, faults: impl IntoIterator<Item = Fault>) -> MockCluster {
        self.faults = faults.into_iter().collect();
        self
    }

    /// Splits a region at a user key. The right half gets a new region ID. Does nothing if the key
    /// is already a boundary.
    pub(crate) fn split(&mut self, user: Bytes) {
        let bound = self.layout.region_key(&self.layout.request_key(user));
        let i = self.regions.iter().position(|(region, _)| region.range.contains(&bound)).unwrap();
        let (left, leader) = &mut self.regions[i];
        if left.range.start == bound {
            return;
        }
        let version = left.epoch.version + 1;
        let right = region(self.next_region, &bound, &left.range.end, version);
        self.next_region += 1;
        left.range.end = bound;
        left.epoch.version = version;
        let leader = *leader;
        self.regions.insert(i + 1, (right, leader));
    }

    /// Merges the region at index `i` with its right neighbour.
    pub(crate) fn merge(&mut self, i: usize) {
        if i + 1 < self.regions.len() {
            let (right, _) = self.regions.remove(i + 1);
            let (left, _) = &mut self.regions[i];
            left.range.end = right.range.end;
            left.epoch.version = left.epoch.version.max(right.epoch.version) + 1;
        }
    }

    /// Runs one operation to completion.
    pub(crate) fn run(&mut self, request: Request) -> Result<Response, Error> {
        let mut call = Call::new(request, self.layout, self.options, 7);
        let mut inputs =
            BinaryHeap::from([Arrival { at: self.now, number: 0, input: Input::Start }]);
        let mut outputs = Vec::new();
        let mut number = 0;

        loop {
            self.in_flight_max = self.in_flight_max.max(inputs.len());
            let Arrival { at, input, .. } =
                inputs.pop().expect("an unfinished call must have a pending input");
            self.now = self.now.max(at);
            if self.is_crashed {
                let who = "this client".to_owned();
                let what = "the client crashed".to_owned();
                return Err(Error::BadAnswer { who, what });
            }

            call.step(at, input, &mut self.cache, &mut outputs);
            for output in outputs.drain(..) {
                let (after, input) = match output {
                    Output::Done(result) => {
                        // Inputs that arrive after `Done` must produce no outputs.
                        for late in inputs {
                            let mut late_outputs = Vec::new();
                            call.step(late.at, late.input, &mut self.cache, &mut late_outputs);
                            assert_eq!(late_outputs, []);
                        }
                        return result;
                    }
                    Output::Wait { piece: id, duration } => {
                        self.log.push("wait".to_owned());
                        (duration, Input::Timer(id))
                    }
                    Output::Ask { piece: id, question: query, timeout } => {
                        self.query_scheduler(id, query, timeout)
                    }
                    Output::Send { piece: id, target, request, timeout } => {
                        self.send(id, &target, &request, timeout)
                    }
                };
                number += 1;
                inputs.push(Arrival { at: self.now + after, number, input });
            }
        }
    }

    fn fault(&mut self) -> Fault {
        self.faults.pop_front().unwrap_or_else(|| self.default_fault.clone())
    }

    fn query_scheduler(
        &mut self,
        id: SubRequestId,
        query: RouteQuery,
        timeout: Duration,
    ) -> (Duration, Input) {
        assert!(!timeout.is_zero());
        let fault = match (&self.scheduler_error, &query) {
            (Some(error), _) => Fault::Scheduler(error.clone()),
            // Store address lookups do not consume faults.
            (None, RouteQuery::Store(_)) => Fault::None,
            (None, _) => self.fault(),
        };

        let route = match fault {
            Fault::Scheduler(error) => {
                self.log.push("ask: failed".to_owned());
                return (Duration::from_millis(1), Input::Route(id, Err(error)));
            }
            Fault::Route(route) => route,
            _ => match &query {
                RouteQuery::Store(store) => {
                    Route::Store { store: *store, address: format!("s{store}:1") }
                }
                RouteQuery::RegionOf(key) => self.route(|region| region.range.contains(key)),
                RouteQuery::RegionBefore(key) => {
                    let before = self
                        .regions
                        .iter()
                        .take_while(|(region, _)| !region.range.contains(key))
                        .last();
                    before.map_or(Route::NoRegion, |(region, leader)| Route::Region {
                        region: region.clone(),
                        leader: Some(*leader),
                    })
                }
            },
        };

        match query {
            RouteQuery::Store(store) => self.log.push(format!("ask: store {store}")),
            RouteQuery::RegionOf(key) if key.len() > 1000 => {
                self.log.push("ask: region of the end".to_owned())
            }
            RouteQuery::RegionOf(key) => self.log.push(format!("ask: region of {}", display(&key))),
            RouteQuery::RegionBefore(key) => {
                self.log.push(format!("ask: region before {}", display(&key)))
            }
        }
        (Duration::from_millis(1), Input::Route(id, Ok(route)))
    }

    fn route(&self, predicate: impl Fn(&Region) -> bool) -> Route {
        match self.regions.iter().find(|(region, _)| predicate(region)) {
            Some((region, leader)) => {
                Route::Region { region: region.clone(), leader: Some(*leader) }
            }
            None => Route::NoRegion,
        }
    }

    fn send(
        &mut self,
        id: SubRequestId,
        target: &Target,
        request: &Request,
        timeout: Duration,
    ) -> (Duration, Input) {
        assert!(!timeout.is_zero());
        assert_eq!(&*target.address, format!("s{}:1", target.store));
        assert_eq!(target.context.api_version, self.layout.api_version());
        if let Request::Txn(Command::Lock(lock)) = request {
            let wait = Duration::from_millis(lock.wait_ms);
            // The minimum lock wait that a request can specify is one millisecond.
            let is_short = wait < timeout || lock.wait_ms == 1;
            assert!(
                is_short,
                "lock wait {wait:?} must be shorter than the request timeout {timeout:?}"
            );
            assert!(
                !wait.is_zero(),
                "lock wait must not be zero, because zero selects the store's default wait time"
            );
        }

        let description = format!(
            "{} to region {} on {}",
            describe(request),
            target.context.region_id,
            target.store
        );
        let latency = Duration::from_millis(1);
        let (result, after, input) = match self.fault() {
            fault @ (Fault::None | Fault::Scheduler(_) | Fault::Route(_) | Fault::Split(_)) => {
                if let Fault::Split(at) = fault {
                    self.split(Bytes::from_static(at.as_bytes()));
                }
                for (target, request) in std::mem::take(&mut self.late) {
                    let _ = self.serve(&target, &request);
                }
                let reply = self.serve(target, request);
                let result = match &reply {
                    Ok(_) => "ok".to_owned(),
                    Err(StoreError::Region(error)) => error.to_string(),
                    Err(other) => format!("{other:?}"),
                };
                (result, latency, Input::Reply(id, reply))
            }
            Fault::Store(error) => {
                let result = match &error {
                    StoreError::Region(error) => error.to_string(),
                    other => format!("{other:?}"),
                };
                (result, latency, Input::Reply(id, Err(error)))
            }
            Fault::Response(response) => {
                (format!("{response:?}"), latency, Input::Reply(id, Ok(response)))
            }
            Fault::NotSent => (
                "not sent".to_owned(),
                latency,
                Input::Failed(id, Failure::NotSent("refused".to_owned())),
            ),
            fault @ (Fault::ResponseLost | Fault::RequestLost | Fault::Late | Fault::Crash(_)) => {
                match fault {
                    Fault::ResponseLost | Fault::Crash(true) => {
                        let _ = self.serve(target, request);
                    }
                    Fault::Late => self.late.push((target.clone(), request.clone())),
                    _ => {}
                }
                self.is_crashed |= matches!(fault, Fault::Crash(_));
                let failure = Failure::NoAnswer("timed out".to_owned());
                ("no response".to_owned(), timeout, Input::Failed(id, failure))
            }
        };

        self.log.push(format!("{description}: {result}"));
        (after, input)
    }

    /// Validates and executes a request as a correct store would.
    fn serve(&mut self, target: &Target, request: &Request) -> Reply {
        let id = target.context.region_id;
        let Some((region, leader)) = self.regions.iter().find(|(region, _)| region.id == id) else {
            return Err(StoreError::Region(RegionError::RegionNotFound { region: id }));
        };
        if *leader != target.store {
            let leader = region.peer_on(*leader).copied();
            return Err(StoreError::Region(RegionError::NotLeader { region: id, leader }));
        }
        if target.context.epoch != Some(region.epoch) {
            let regions = self.regions.iter().map(|(region, _)| region.clone()).collect();
            return Err(StoreError::Region(RegionError::EpochNotMatch { regions }));
        }

        self.execute(request, region.range.clone())
    }

    /// Executes `request`, and asserts that it stays within the region's `range`.
    fn execute(&mut self, request: &Request, range: KeyRange) -> Reply {
        let assert_key_in_region = |key: &Bytes| {
            assert!(range.contains(&self.layout.region_key(key)), "{request:?} to {range:?}")
        };
        let assert_range_in_region = |part: &KeyRange| {
            assert!(!part.is_empty());
            let end =
                if part.end.is_empty() { Bytes::new() } else { self.layout.region_key(&part.end) };
            let part = KeyRange { start: self.layout.region_key(&part.start), end };
            assert!(range.covers(&part), "{request:?} to {range:?}");
        };

        Ok(match request.clone() {
            Request::Txn(command) => {
                let part = accessed_keys(&command);
                for key in &part.keys {
                    assert_key_in_region(key);
                }
                if let Some(range) = &part.range {
                    assert_range_in_region(range);
                }
                Response::Txn(Box::new(self.txn_store.run(command)))
            }
            Request::Get { key, .. } => {
                assert_key_in_region(&key);
                Response::Value(self.data.get(&key).cloned())
            }
            Request::Ttl { key, .. } => {
                assert_key_in_region(&key);
                let found = self.data.contains_key(&key);
                Response::Ttl(if found { TimeToLive::Forever } else { TimeToLive::NotFound })
            }
            Request::BatchGet { keys, .. } => {
                for key in &keys {
                    assert_key_in_region(key);
                }
                let pair =
                    |key: Bytes| self.data.get(&key).cloned().map(|value| Pair { key, value });
                self.pairs(keys.into_iter().filter_map(pair).collect())?
            }
            Request::Put { key, value, .. } => {
                assert_key_in_region(&key);
                self.data.insert(key, value);
                Response::Done
            }
            Request::BatchPut { pairs, .. } => {
                for pair in &pairs {
                    assert_key_in_region(&pair.key);
                }
                self.data.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
                Response::Done
            }
            Request::Delete { key, .. } => {
                assert_key_in_region(&key);
                self.data.remove(&key);
                Response::Done
            }
            Request::BatchDelete { keys, .. } => {
                for key in &keys {
                    assert_key_in_region(key);
                    self.data.remove(key);
                }
                Response::Done
            }
            Request::DeleteRange { range, .. } => {
                assert_range_in_region(&range);
                self.data.retain(|key, _| !range.contains(key));
                Response::Done
            }
            Request::CompareAndSwap { key, expected, new, .. } => {
                assert_key_in_region(&key);
                let previous = self.data.get(&key).cloned();
                let swapped = previous == expected;
                match new {
                    _ if !swapped => {}
                    Some(value) => drop(self.data.insert(key, value)),
                    None => drop(self.data.remove(&key)),
                }
                Response::Swapped { swapped, previous }
            }
            Request::Scan { range, limit, keys_only, direction, .. } => {
                assert_range_in_region(&range);
                let pairs =
                    self.data.iter().filter(|(key, _)| range.contains(key)).map(|(key, value)| {
                        Pair {
                            key: key.clone(),
                            value: if keys_only { Bytes::new() } else { value.clone() },
                        }
                    });
                self.pairs(match direction {
                    Direction::Forward => pairs.take(limit).collect(),
                    Direction::Reverse => pairs.rev().take(limit).collect(),
                })?
            }
            Request::Checksum { range } => {
                assert_range_in_region(&range);
                let mut sum = Checksum::default();
                for (key, value) in self.data.iter().filter(|(key, _)| range.contains(key)) {
                    sum.crc64_xor ^= fingerprint(key, value);
                    sum.pairs += 1;
                    sum.bytes += (key.len() + value.len()) as u64;
                }
                Response::Checksum(sum)
            }
        })
    }
}

impl MockCluster {
    fn pairs(&self, pairs: Vec<Pair>) -> Reply {
        if pairs.len() > self.pairs_max {
            let message = "response too large".to_owned();
            return Err(StoreError::Refused { code: self.too_large_code, message });
        }
        Ok(Response::Pairs(pairs))
    }
}

/// Returns a hash of a key and value, used in place of CRC-64.
pub(crate) fn fingerprint(key: &[u8], value: &[u8]) -> u64 {
    key.iter().chain(value).fold(17, |sum, byte| splitmix64(&mut (sum ^ u64::from(*byte))))
}

fn describe(request: &Request) -> String {
    match request {
        Request::BatchGet { keys, .. } | Request::BatchDelete { keys, .. } => {
            let keys: Vec<String> = keys.iter().map(|key| display(key)).collect();
            format!("{} {}", request.name(), keys.join(" "))
        }
        Request::BatchPut { pairs, .. } => {
            let keys: Vec<String> = pairs.iter().map(|pair| display(&pair.key)).collect();
            format!("{} {}", request.name(), keys.join(" "))
        }
        Request::Scan { limit, .. } => format!("{} limit {limit}", Operation::of(request)),
        other => Operation::of(other).to_string(),
    }
}

/// A pending input. The ordering is reversed, so that a `BinaryHeap` pops the earliest one first.
struct Arrival {
    at: Duration,
    number: usize,
    input: Input,
}

impl Ord for Arrival {
    fn cmp(&self, other: &Arrival) -> std::cmp::Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl PartialOrd for Arrival {
    fn partial_cmp(&self, other: &Arrival) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Arrival {
    fn eq(&self, other: &Arrival) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Arrival {}
