//! Lets change feeds wait for applied entries and for resolved-timestamp rounds.
//!
//! A subscription fires once. The poll thread's work therefore depends on how often the listeners
//! subscribe, and not on the write rate. Without listeners, it takes no lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Poll, Waker},
};

use types::{RegionId, sync::Mutex};

use super::{StoreHandle, Views, Waiter, inbox::InboxItem};
use crate::store::Input;

/// An event that a [`Listener`] can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Topic {
    /// The region has applied entries, or its view has changed.
    Region(RegionId),
    /// A requested resolved-timestamp round has ended.
    Round,
}

/// A set of subscriptions, which end when it is dropped. The caller must bound their number.
#[derive(Debug)]
pub struct Listener {
    views: Arc<Views>,
    id: u64,
    topics: BTreeSet<Topic>,
}

/// The listeners of a store.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    count: AtomicUsize,
    table: Mutex<Table>,
    rounds: Mutex<Rounds>,
}

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    subscriptions: BTreeSet<(Topic, u64)>,
    fired: BTreeMap<u64, Vec<Topic>>,
    wakers: BTreeMap<u64, Waker>,
}

/// Batches the callers of [`StoreHandle::resolve`], so that one request is in flight.
#[derive(Debug, Default)]
struct Rounds {
    next_regions: BTreeSet<RegionId>,
    started: u64,
    finished: u64,
}

impl Listener {
    /// Creates a listener without subscriptions.
    pub fn new(views: &Arc<Views>) -> Listener {
        views.listeners.count.fetch_add(1, SeqCst);
        let mut table = views.listeners.table.lock();
        table.last_id += 1;
        Listener { views: Arc::clone(views), id: table.last_id, topics: BTreeSet::new() }
    }

    /// Subscribes to the next event of `topic`. Call this before reading the state in question.
    pub fn subscribe(&mut self, topic: Topic) {
        self.topics.insert(topic);
        self.views.listeners.table.lock().subscriptions.insert((topic, self.id));
    }

    /// Waits for subscriptions to fire, and returns their topics.
    pub async fn fired(&mut self) -> Vec<Topic> {
        poll_fn(|cx| {
            let mut table = self.views.listeners.table.lock();
            if let Some(topics) = table.fired.remove(&self.id) {
                return Poll::Ready(topics);
            }
            table.wakers.insert(self.id, cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Returns the number of listeners on the store.
    pub fn total(&self) -> usize {
        self.views.listeners.count.load(SeqCst)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let listeners = &self.views.listeners;
        // Lock once per topic, so that a large listener does not stall the poll thread.
        for topic in &self.topics {
            listeners.table.lock().subscriptions.remove(&(*topic, self.id));
        }

        let mut table = listeners.table.lock();
        table.fired.remove(&self.id);
        table.wakers.remove(&self.id);
        listeners.count.fetch_sub(1, SeqCst);
    }
}

impl Listeners {
    pub(super) fn notify(&self, topic: Topic) {
        if self.count.load(SeqCst) == 0 {
            return;
        }

        let mut wakers = Vec::new();
        let mut table = self.table.lock();
        while let Some(&(_, id)) = table.subscriptions.range((topic, 0)..(topic, u64::MAX)).next() {
            table.subscriptions.remove(&(topic, id));
            table.fired.entry(id).or_default().push(topic);
            wakers.extend(table.wakers.remove(&id));
        }
        drop(table);

        for waker in wakers {
            waker.wake();
        }
    }
}

impl Views {
    /// Performs [`Output::ResolveFinished`](crate::store::Output).
    pub fn on_resolve_finished(&self) {
        self.listeners.rounds.lock().finished += 1;
        self.listeners.notify(Topic::Round);
    }
}

impl<A: Send + 'static, W: Waiter<A>> StoreHandle<A, W> {
    /// Waits for a new resolved-timestamp round that includes the local `regions`. The caller needs
    /// a timeout, because a round cannot start without the TSO.
    pub async fn resolve(&self, regions: Vec<RegionId>) {
        let awaited = {
            let mut rounds = self.views.listeners.rounds.lock();
            rounds.next_regions.extend(regions);
            rounds.started + 1
        };

        let mut listener = Listener::new(&self.views);
        loop {
            listener.subscribe(Topic::Round);
            if self.poll_round(awaited).is_ready() {
                return;
            }
            listener.fired().await;
        }
    }

    /// Requests the round with the number `awaited` once the previous round has finished.
    fn poll_round(&self, awaited: u64) -> Poll<()> {
        let mut rounds = self.views.listeners.rounds.lock();
        if rounds.finished >= awaited {
            return Poll::Ready(());
        }
        if rounds.finished == rounds.started {
            rounds.started += 1;
            let regions = mem::take(&mut rounds.next_regions);
            self.inbox.push_unbounded(InboxItem::Input(Input::Resolve(regions)));
        }
        Poll::Pending
    }
}
