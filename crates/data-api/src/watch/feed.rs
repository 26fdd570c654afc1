//! Runs one watch of the cluster for many HTTP watchers.
//!
//! The watchers of one range and encoding form a *topic*. The feed encodes a topic's events once,
//! and publishes them as numbered batches in a bounded cache. It never waits for a watcher. A batch
//! that is missing from the cache is a *gap*, which each watcher must read by itself. The feed also
//! publishes a gap for anything that it cannot share, such as a reset of transactional keys.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    mem,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use client::{Client, WatchEvent, WatchOptions, changes::Digest};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, watch},
    task::{coop::consume_budget, yield_now},
};
use types::{Bytes, Code, KeyMode, KeyRange, TimeStamp, key, sync::Mutex};

use super::event::encode;
use crate::encoding::Encoding;

/// The size of the cached batches.
const CACHE_BYTES: usize = types::limits::HTTP_WATCH_CACHE_BYTES;

/// The size of all batches, including unpublished ones and evicted ones that are still being sent.
const MEMORY_BYTES: usize = 2 * CACHE_BYTES;

/// The approximate memory of an entry besides its text and keys, if it is alone in its batch.
const ENTRY_BYTES: usize = 384;

/// The number of watchers that are woken at once. Timestamp requests share the run queue with them.
const WAKES_MAX: usize = 32;

/// A shared watch. It runs until its status has no receivers.
#[derive(Debug)]
pub(super) struct Feed {
    pub(super) status: watch::Sender<Status>,
    pub(super) cache: Arc<Cache>,
    pub(super) key_mode: OnceLock<KeyMode>,
    /// The number of scanned pages. It rises before the checkpoint that follows them.
    pub(super) scanned_pages: AtomicU64,
    topics: Mutex<Topics>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Status {
    Opening,
    /// All batches up to this timestamp are published.
    At(TimeStamp),
    Retrying(Code),
    Ended,
}

/// An index from a key to the topics that contain it.
#[derive(Debug, Default)]
struct Topics {
    by_prefix: HashMap<Bytes, Vec<Arc<Topic>>>,
    /// The lengths of all prefixes so far.
    lengths: BTreeSet<usize>,
}

#[derive(Debug)]
pub(super) struct Topic {
    id: u64,
    range: KeyRange,
    encoding: Encoding,
    /// The number of the next batch.
    pub(super) published: AtomicU64,
    watchers: Mutex<BTreeMap<u64, Arc<Notify>>>,
}

/// Events of one topic. A batch of transactional keys is never without a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) entries: Vec<Entry>,
    pub(super) checkpoint: Option<TimeStamp>,
    memory: Option<OwnedSemaphorePermit>,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) text: Arc<str>,
    pub(super) effect: Effect,
}

#[derive(Clone, Debug)]
pub(super) enum Effect {
    /// A version's commit timestamp, and what it adds to the digest of a resume token.
    Version(TimeStamp, Digest),
    RawWrite(Bytes),
    RawReset(KeyRange),
}

/// The newest batches of all feeds.
#[derive(Debug)]
pub(super) struct Cache {
    memory: Arc<Semaphore>,
    state: Mutex<CacheState>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The batches by topic ID and number.
    batches: BTreeMap<(u64, u64), Arc<Batch>>,
    oldest_first: VecDeque<(u64, u64)>,
    bytes: usize,
}

/// The next batch of each topic that has changed since the last checkpoint, or `None` for a gap.
type Drafts = BTreeMap<u64, (Arc<Topic>, Option<Batch>)>;

impl Feed {
    pub(super) fn new(cache: Arc<Cache>) -> Feed {
        Feed {
            status: watch::Sender::new(Status::Opening),
            cache,
            key_mode: OnceLock::new(),
            scanned_pages: AtomicU64::new(0),
            topics: Mutex::default(),
        }
    }

    /// Adds a watcher. `id` must be unique among all feeds.
    pub(super) fn join(
        &self,
        id: u64,
        range: &KeyRange,
        encoding: Encoding,
        wake: Arc<Notify>,
    ) -> Arc<Topic> {
        let prefix = enclosing_prefix(range);
        let mut topics = self.topics.lock();
        topics.lengths.insert(prefix.len());
        let similar = topics.by_prefix.entry(prefix).or_default();

        let found = similar.iter().position(|it| it.range == *range && it.encoding == encoding);
        let index = found.unwrap_or(similar.len());
        if found.is_none() {
            let range = range.clone();
            let watchers = Mutex::default();
            similar.push(Arc::new(Topic { id, range, encoding, published: 0.into(), watchers }));
        }
        similar[index].watchers.lock().insert(id, wake);
        Arc::clone(&similar[index])
    }

    pub(super) fn leave(&self, id: u64, topic: &Topic) {
        let prefix = enclosing_prefix(&topic.range);
        let mut topics = self.topics.lock();
        let mut watchers = topic.watchers.lock();
        watchers.remove(&id);
        if watchers.is_empty()
            && let Some(similar) = topics.by_prefix.get_mut(&prefix)
        {
            similar.retain(|other| other.id != topic.id);
            if similar.is_empty() {
                topics.by_prefix.remove(&prefix);
            }
        }
    }

    /// Returns the number of different prefixes that are watched.
    pub(super) fn prefixes(&self) -> usize {
        self.topics.lock().by_prefix.len()
    }

    pub(super) async fn run(self: Arc<Self>, client: Client, options: WatchOptions) {
        tokio::select! {
            // Each watcher reports the error if its own watch has it too.
            Err(error) = self.follow(client, options) => tracing::debug!(%error, "a shared watch failed"),
            () = self.status.closed() => {}
        }
        self.status.send_replace(Status::Ended);
        wake(self.overlapping(&KeyRange::all())).await;
    }

    async fn follow(&self, client: Client, options: WatchOptions) -> client::Result<()> {
        let mut watch = client.watch(options).await?;
        let mut drafts = Drafts::new();

        // The watchers that have already joined may need earlier writes, if any can exist.
        if watch.key_mode().is_some() {
            let topics = self.overlapping(&KeyRange::all());
            drafts.extend(topics.into_iter().map(|topic| (topic.id, (topic, None))));
        }

        loop {
            let mut next = match watch.next().await {
                Err(error) if error.is_retryable() => {
                    self.status.send_replace(Status::Retrying(error.code()));
                    continue;
                }
                next => next?,
            };

            self.scanned_pages.fetch_add(watch.take_scanned_pages(), SeqCst);
            let key_mode = watch.key_mode().map(|mode| *self.key_mode.get_or_init(|| mode));
            while let Some(event) = next {
                if let WatchEvent::Checkpoint(token) = event {
                    let topics = self.publish(&mut mem::take(&mut drafts), Some(token.timestamp()));
                    self.status.send_replace(Status::At(token.timestamp()));
                    wake(topics).await;
                } else {
                    self.route(&event, key_mode, &mut drafts).await;
                }
                next = watch.try_next();
            }

            // Raw keys need not wait for a checkpoint, so a reset can have any size.
            if key_mode == Some(KeyMode::Raw) {
                wake(self.publish(&mut drafts, None)).await;
            }
        }
    }

    /// Adds `event` to the drafts of its topics.
    async fn route(&self, event: &WatchEvent, key_mode: Option<KeyMode>, drafts: &mut Drafts) {
        let (topics, effect) = match event {
            WatchEvent::Put { key, commit_ts, delta, .. }
            | WatchEvent::Delete { key, commit_ts, delta, .. } => {
                let effect = match commit_ts {
                    // The contents of a reset have no delta.
                    Some(ts) => delta.map(|delta| Effect::Version(*ts, delta)),
                    None => Some(Effect::RawWrite(Bytes::copy_from_slice(key))),
                };
                (self.containing(key), effect)
            }
            WatchEvent::Reset(range) => {
                let is_raw = key_mode == Some(KeyMode::Raw);
                (self.overlapping(range), is_raw.then(|| Effect::RawReset(range.clone())))
            }
            _ => return,
        };

        for topic in topics {
            let (topic, draft) = drafts.entry(topic.id).or_insert((topic, Some(Batch::default())));
            *draft = draft.take().zip(effect.clone()).and_then(|(batch, effect)| {
                let event = match event {
                    WatchEvent::Reset(range) => WatchEvent::Reset(range.intersect(&topic.range)),
                    event => event.clone(),
                };
                batch
                    .with(Entry { text: encode(event, topic.encoding).into(), effect }, &self.cache)
            });
            consume_budget().await;
        }
    }

    /// Publishes and empties the drafts. Returns the topics to wake.
    fn publish(&self, drafts: &mut Drafts, checkpoint: Option<TimeStamp>) -> Vec<Arc<Topic>> {
        let mut topics = Vec::new();
        for (topic, draft) in drafts.values_mut() {
            if let Some(mut batch) = draft.replace(Batch::default()) {
                if batch.entries.is_empty() && checkpoint.is_none() {
                    continue;
                }
                batch.entries.shrink_to_fit();
                batch.checkpoint = checkpoint;
                self.cache.insert(topic, batch);
            }
            topic.published.fetch_add(1, SeqCst);
            topics.push(Arc::clone(topic));
        }
        topics
    }

    fn containing(&self, key: &[u8]) -> Vec<Arc<Topic>> {
        let topics = self.topics.lock();
        let lengths = topics.lengths.range(..=key.len());
        let candidates = lengths.filter_map(|len| topics.by_prefix.get(&key[..*len])).flatten();
        candidates.filter(|topic| topic.range.contains(key)).cloned().collect()
    }

    fn overlapping(&self, range: &KeyRange) -> Vec<Arc<Topic>> {
        let topics = self.topics.lock();
        topics.by_prefix.values().flatten().filter(|it| it.range.overlaps(range)).cloned().collect()
    }
}

impl Batch {
    /// Appends `entry`, or returns `None` if there is no memory for it.
    pub(super) fn with(mut self, entry: Entry, cache: &Cache) -> Option<Batch> {
        let key_bytes = match &entry.effect {
            Effect::Version(..) => 0,
            Effect::RawWrite(key) => key.len(),
            Effect::RawReset(range) => range.start.len() + range.end.len(),
        };
        let bytes = u32::try_from(ENTRY_BYTES + key_bytes + entry.text.len()).ok()?;
        let more = Arc::clone(&cache.memory).try_acquire_many_owned(bytes).ok()?;
        match &mut self.memory {
            Some(memory) => memory.merge(more),
            None => self.memory = Some(more),
        }
        self.entries.push(entry);

        // A larger batch would evict the batches of all other topics.
        (self.bytes() <= CACHE_BYTES / 2).then_some(self)
    }

    fn bytes(&self) -> usize {
        self.memory.as_ref().map_or(ENTRY_BYTES, OwnedSemaphorePermit::num_permits)
    }
}

impl Default for Cache {
    fn default() -> Cache {
        Cache { memory: Arc::new(Semaphore::new(MEMORY_BYTES)), state: Mutex::default() }
    }
}

impl Cache {
    pub(super) fn get(&self, topic: &Topic, number: u64) -> Option<Arc<Batch>> {
        self.state.lock().batches.get(&(topic.id, number)).cloned()
    }

    /// Adds the batch that `topic` publishes next.
    pub(super) fn insert(&self, topic: &Topic, batch: Batch) {
        let key = (topic.id, topic.published.load(SeqCst));
        let mut state = self.state.lock();
        state.bytes += batch.bytes();
        state.batches.insert(key, Arc::new(batch));
        state.oldest_first.push_back(key);

        while state.bytes > CACHE_BYTES
            && let Some(oldest) = state.oldest_first.pop_front()
        {
            let evicted = state.batches.remove(&oldest).expect("a queued batch should be cached");
            state.bytes -= evicted.bytes();
        }
    }
}

/// Returns a prefix of all keys in `range`. For the range of a prefix, it is that prefix.
pub(super) fn enclosing_prefix(range: &KeyRange) -> Bytes {
    if range.end == key::prefix_end(&range.start) {
        return range.start.clone();
    }
    range.start.slice(..common_len(&range.start, &range.end))
}

pub(super) fn common_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

async fn wake(topics: Vec<Arc<Topic>>) {
    let mut watchers = Vec::new();
    for topic in topics {
        watchers.extend(topic.watchers.lock().values().cloned());
    }
    for group in watchers.chunks(WAKES_MAX) {
        for watcher in group {
            watcher.notify_one();
        }
        yield_now().await;
    }
}
