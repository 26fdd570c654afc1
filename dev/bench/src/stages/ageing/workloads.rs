//! The live keys, their history and the workloads. Every operation checks its result.
//!
//! Each client has keys of its own, so no transaction conflicts:
//!
//! | Keys | Live | History |
//! |---|---|---|
//! | `row` | Many | Ten overwrites and two rollbacks of each key |
//! | `hot` | One | Many overwrites, and then as many rollbacks |
//! | `list` | A few | Keys with random IDs, all deleted |
//! | `session` | A few | Keys with random IDs, all expired |
//! | `queue` | None | Jobs with ascending IDs, all deleted |
//! | `job` | None | Jobs with random IDs, all deleted |
//! | `user` | Those of the inserts | Keys with random IDs, all deleted |

use std::time::{Duration, Instant};

use anyhow::ensure;
use bench::clock;
use types::KeyRange;

use super::keys::{Keys, VALUE_BYTES};

pub(super) const CLIENTS: u64 = 8;

const OVERWRITES: usize = 10;
const ROLLBACKS: usize = 2;

/// The number of keys that a listing and a scan return.
const LISTED: u64 = 10;
const SCANNED: u64 = 100;

/// The number of keys per write of the load and the history.
const BATCH_KEYS: usize = 250;

/// A transaction must commit before its keys expire, also on a busy machine.
const TTL: Duration = Duration::from_secs(3);

/// Covers the lag of the cluster's time, by which keys expire.
const CLOCK_MARGIN: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub(super) enum Workload {
    Get,
    GetHot,
    Scan,
    Count,
    ListDeleted,
    ListExpired,
    Queue,
    RandomQueue,
    Insert,
    FailedInsert,
    Put,
    /// Reads and writes this many keys.
    Update(u64),
}

/// The workloads and the names of their figures. Those that overwrite rows come last, so that the
/// reads of a fresh store find one version per key.
pub(super) const WORKLOADS: [(&str, Workload); 13] = [
    ("get", Workload::Get),
    ("get_hot", Workload::GetHot),
    ("scan", Workload::Scan),
    ("count", Workload::Count),
    ("list_deleted", Workload::ListDeleted),
    ("list_expired", Workload::ListExpired),
    ("queue", Workload::Queue),
    ("random_queue", Workload::RandomQueue),
    ("insert", Workload::Insert),
    ("failed_insert", Workload::FailedInsert),
    ("put", Workload::Put),
    ("update_1", Workload::Update(1)),
    ("update_10", Workload::Update(10)),
];

/// The amounts per client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    rows: u64,
    /// The number of overwrites of the hot key, and of its rollbacks.
    hot_writes: u64,
    /// The number of deleted or expired keys of each kind that a round adds.
    dead: u64,
}

impl Sizes {
    pub(super) fn scaled_down(divisor: u64) -> Sizes {
        Sizes {
            rows: SCANNED.max(1000 / divisor),
            hot_writes: 1000_u64.div_ceil(divisor),
            dead: 2000_u64.div_ceil(divisor),
        }
    }
}

/// One client.
pub(super) struct Worker {
    keys: Keys,
    number: u64,
    sizes: Sizes,
    /// The ID of the next job in `queue`.
    next_job: u64,
    /// The time by which all keys with a TTL have expired.
    expired_at: Instant,
    rng: fastrand::Rng,
}

impl Worker {
    pub(super) fn new(keys: Keys, number: u64, sizes: Sizes) -> Worker {
        let rng = fastrand::Rng::with_seed(number);
        Worker { keys, number, sizes, next_job: 0, expired_at: clock::now(), rng }
    }

    /// Writes the live keys.
    pub(super) async fn load(&mut self) -> anyhow::Result<()> {
        let mut keys = self.rows();
        keys.push(self.key("hot", 0));
        for kind in ["list", "session"] {
            keys.extend((0..LISTED).map(|at| self.key(kind, at * (u64::MAX / LISTED))));
        }
        self.put_all(&keys, None).await
    }

    /// Writes the history of the rows and of the hot key.
    pub(super) async fn overwrite_and_roll_back(&mut self) -> anyhow::Result<()> {
        let rows = self.rows();
        for _ in 0..OVERWRITES {
            self.put_all(&rows, None).await?;
        }
        for _ in 0..ROLLBACKS {
            for batch in rows.chunks(BATCH_KEYS) {
                self.keys.roll_back(batch.to_vec()).await?;
            }
        }

        let hot = vec![self.key("hot", 0)];
        for _ in 0..self.sizes.hot_writes {
            self.put_all(&hot, None).await?;
        }
        for _ in 0..self.sizes.hot_writes {
            self.keys.roll_back(hot.clone()).await?;
        }
        Ok(())
    }

    /// Adds keys to `session` that soon expire.
    pub(super) async fn add_expiring_keys(&mut self) -> anyhow::Result<()> {
        let keys = Vec::from_iter((0..self.sizes.dead).map(|_| self.new_key("session")));
        self.put_all(&keys, Some(TTL)).await?;
        self.expired_at = clock::now() + TTL + CLOCK_MARGIN;
        Ok(())
    }

    /// Adds the deleted keys that `workload` meets, or waits for the expired ones.
    pub(super) async fn age_for(&mut self, workload: Workload) -> anyhow::Result<()> {
        let kind = match workload {
            Workload::ListDeleted => "list",
            Workload::Queue => "queue",
            Workload::RandomQueue => "job",
            Workload::Insert => "user",
            Workload::ListExpired => {
                tokio::time::sleep_until(self.expired_at.into()).await;
                return Ok(());
            }
            _ => return Ok(()),
        };

        let keys = Vec::from_iter((0..self.sizes.dead).map(|_| self.new_key(kind)));
        self.put_all(&keys, None).await?;
        for batch in keys.chunks(BATCH_KEYS) {
            self.keys.delete(batch).await?;
        }
        Ok(())
    }

    /// Runs operations until `end`, and returns their number.
    pub(super) async fn run_until(
        &mut self,
        workload: Workload,
        end: Instant,
    ) -> anyhow::Result<u64> {
        let mut operations = 0;
        while clock::now() < end {
            self.run(workload).await?;
            operations += 1;
        }
        Ok(operations)
    }

    /// Runs one operation.
    pub(super) async fn run(&mut self, workload: Workload) -> anyhow::Result<()> {
        match workload {
            Workload::Get => {
                let row = self.rng.u64(..self.sizes.rows);
                self.keys.get(&self.key("row", row)).await?;
            }
            Workload::GetHot => self.keys.get(&self.key("hot", 0)).await?,
            Workload::Scan => {
                let first = self.rng.u64(..=self.sizes.rows - SCANNED);
                let range = KeyRange::new(self.key("row", first), self.range("row").end);
                let found = self.keys.scan(range, SCANNED as usize).await?.len();
                ensure!(found as u64 == SCANNED, "scanned {found} keys");
            }
            Workload::Count => {
                let count = self.keys.count(self.range("row")).await?;
                ensure!(count == self.sizes.rows, "counted {count} keys");
            }
            Workload::ListDeleted => self.list("list").await?,
            Workload::ListExpired => self.list("session").await?,
            Workload::Queue => self.pass_job("queue").await?,
            Workload::RandomQueue => self.pass_job("job").await?,
            Workload::Insert => {
                let key = self.new_key("user");
                ensure!(self.keys.insert(&key).await?, "{key} exists");
            }
            Workload::FailedInsert => {
                ensure!(!self.keys.insert(&self.key("hot", 0)).await?, "the hot key was missing");
            }
            Workload::Put => {
                let row = self.rng.u64(..self.sizes.rows);
                self.keys.put([self.key("row", row)], VALUE_BYTES, None).await?;
            }
            Workload::Update(count) => {
                let rows = self.rng.choose_multiple(0..self.sizes.rows, count as usize);
                self.keys
                    .update(rows.into_iter().map(|row| self.key("row", row)).collect())
                    .await?;
            }
        }
        Ok(())
    }

    async fn list(&self, kind: &str) -> anyhow::Result<()> {
        let found = self.keys.scan(self.range(kind), SCANNED as usize).await?.len();
        ensure!(found as u64 == LISTED, "listed {found} keys");
        Ok(())
    }

    /// Adds a job to an empty queue, finds it from the start of the queue, and deletes it.
    async fn pass_job(&mut self, kind: &str) -> anyhow::Result<()> {
        let job = [self.new_key(kind)];
        self.put_all(&job, None).await?;
        let first = self.keys.scan(self.range(kind), 1).await?;
        ensure!(first.first().is_some_and(|it| it.key == job[0]), "the first job is {first:?}");
        self.keys.delete(&job).await
    }

    async fn put_all(&self, keys: &[String], ttl: Option<Duration>) -> anyhow::Result<()> {
        for batch in keys.chunks(BATCH_KEYS) {
            self.keys.put(batch.iter().cloned(), VALUE_BYTES, ttl).await?;
        }
        Ok(())
    }

    fn new_key(&mut self, kind: &str) -> String {
        let id = if kind == "queue" {
            self.next_job += 1;
            self.next_job
        } else {
            self.rng.u64(..)
        };
        self.key(kind, id)
    }

    fn rows(&self) -> Vec<String> {
        (0..self.sizes.rows).map(|row| self.key("row", row)).collect()
    }

    fn key(&self, kind: &str, id: u64) -> String {
        format!("{kind}/{}/{id:016x}", self.number)
    }

    fn range(&self, kind: &str) -> KeyRange {
        KeyRange::prefix(format!("{kind}/{}/", self.number))
    }
}
