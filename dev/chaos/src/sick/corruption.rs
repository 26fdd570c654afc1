//! Flips bits in the SSTs of running stores.
//!
//! The last intact copy of a key is never damaged. One fault damages either one store, or different
//! regions on two stores, and `tinykv verify` must pass before the next fault.
//!
//! A move or a snapshot can discard damaged data before the store reads it. A flip that goes
//! unnoticed is therefore repeated a few times.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::shell::http;
use testkit::cluster::Cluster;

use super::{REACTION_TIMEOUT, Renewal, bulk, checks::Checks};
use crate::{
    connect::retry,
    direct::{Direct, RAW},
    kv::Kv,
    stage::Stage,
};

/// How long to wait for the effect of one flip. This is the time of four scrub passes.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(40);

/// The column families with user data. Damage to the `meta` column family is fatal to a store.
const DATA_FAMILIES: [&str; 3] = ["default", "lock", "write"];

/// The length of the random bytes by which a value is found. Compression leaves them unchanged.
const PATTERN_BYTES: usize = 32;

const CORRUPT: &str = "tinykv_store_corrupt_replicas";
const REBUILT: &str = "tinykv_store_rebuilt_replicas_total";

/// Which bit to flip.
enum Target {
    /// Any bit of any SST, including its index, filter and footer.
    Anywhere,
    /// A bit in the value of one of these bulk keys.
    Value(Range<u32>),
}

/// A store whose SSTs are damaged.
struct Victim {
    store: Direct,
    data: PathBuf,
    status_addr: String,
    rng: fastrand::Rng,
}

impl Stage {
    pub(super) async fn corrupt(&mut self, store: &Direct) -> anyhow::Result<String> {
        let checks = Checks::new(self);
        let rebuilt = self.victim(store).damage_until_rebuilt(&checks, Target::Anywhere);
        self.supervise(Renewal::None, checks.serving_until(rebuilt)).await
    }

    pub(super) async fn corrupt_two(
        &mut self,
        store: &Direct,
        other: &Direct,
    ) -> anyhow::Result<String> {
        let checks = Checks::new(self);
        let [low, high] = bulk::COLD.map(Target::Value);
        let first = self.victim(store).damage_until_rebuilt(&checks, low);
        let second = self.victim(other).damage_until_rebuilt(&checks, high);

        let rebuilt = async { tokio::try_join!(first, second).map(drop) };
        let details = self.supervise(Renewal::None, checks.serving_until(rebuilt)).await?;
        Ok(format!("together with {}, {details}", other.node_id))
    }

    /// Damages a store that cannot get a snapshot, and restarts it with the damage. In the other
    /// faults, the rebuild can finish before `tinykv status` shows the corruption.
    pub(super) async fn corrupt_isolated(&mut self, store: &Direct) -> anyhow::Result<String> {
        let mut others = self.cluster.stores();
        others.retain(|other| *other != store.node_id);
        self.cut_links(store.node_id, &others);

        let checks = Checks::new(self);
        let mut victim = self.victim(store);
        let is_named = async || checks.admin.status().await?.check_names(store.id, &["corrupt"]);
        let named = retry(REACTION_TIMEOUT, async || {
            victim.compact().await?;
            victim.damage(&checks, &Target::Anywhere).await?;
            retry(DETECTION_TIMEOUT, is_named).await
        });
        let details = self.supervise(Renewal::None, checks.serving_until(named)).await?;

        self.cluster.kill(&[store.node_id])?;
        self.start_and_wait(store.node_id).await?;

        // The compaction finds the damage again, so the store is not healthy before the rebuild.
        victim.compact().await?;
        self.network.heal();
        self.supervise(Renewal::None, victim.wait_until_intact()).await?;
        Ok(details)
    }

    fn victim(&mut self, store: &Direct) -> Victim {
        Victim::new(&self.cluster, store, self.rng.fork())
    }
}

/// Flips a bit in each SST with user data, and waits until the store has found corruption.
pub(crate) async fn corrupt_until_noticed(
    cluster: &Cluster,
    store: &Direct,
    rng: fastrand::Rng,
) -> anyhow::Result<()> {
    let mut victim = Victim::new(cluster, store, rng);
    victim.compact().await?;
    for path in data_ssts(&victim.data)? {
        // The data blocks come first.
        flip_bit(&path, victim.rng.u64(..=fs::metadata(&path)?.len() / 2), 0)?;
    }

    let has_noticed = async || {
        let count = victim.metric(CORRUPT).await? + victim.metric(REBUILT).await?;
        ensure!(count > 0.0, "{} has not found the corruption", store.node_id);
        Ok(())
    };
    retry(DETECTION_TIMEOUT, has_noticed).await
}

impl Victim {
    fn new(cluster: &Cluster, store: &Direct, rng: fastrand::Rng) -> Victim {
        let node = cluster.node(store.node_id);
        Victim {
            store: store.clone(),
            data: node.data.clone(),
            status_addr: node.status_addr.clone(),
            rng,
        }
    }

    /// Flips a bit, and waits until the store has rebuilt the affected replicas.
    async fn damage_until_rebuilt(mut self, checks: &Checks, target: Target) -> anyhow::Result<()> {
        let node_id = self.store.node_id;

        let rebuilt = retry(REACTION_TIMEOUT, async || {
            self.compact().await?;
            let before = self.metric(REBUILT).await?;
            let path = self.damage(checks, &target).await?;
            let has_rebuilt = async || {
                let after = self.metric(REBUILT).await?;
                ensure!(after > before, "{node_id} rebuilt nothing after a bit flip in {path:?}");
                Ok(())
            };
            retry(DETECTION_TIMEOUT, has_rebuilt).await
        });
        rebuilt.await?;
        self.wait_until_intact().await
    }

    async fn wait_until_intact(&self) -> anyhow::Result<()> {
        let is_intact = async || {
            let count = self.metric(CORRUPT).await?;
            ensure!(count == 0.0, "{} still has {count} corrupt replicas", self.store.node_id);
            Ok(())
        };
        retry(REACTION_TIMEOUT, is_intact).await
    }

    /// Flips one bit, and returns the path of its SST.
    async fn damage(&mut self, checks: &Checks, target: &Target) -> anyhow::Result<PathBuf> {
        let ssts = data_ssts(&self.data)?;
        let (path, offset) = match target {
            Target::Anywhere => {
                let path = self.rng.choice(ssts).context("the store has no SST")?;
                let offset = self.rng.u64(..fs::metadata(&path)?.len().max(1));
                (path, offset)
            }
            Target::Value(numbers) => {
                let key = bulk::key(self.rng.u32(numbers.clone()));
                self.acquire_replica(checks, &key).await?;
                let value = checks.client.get(key).await?.unwrap_or_default();
                let pattern = value.last_chunk::<PATTERN_BYTES>().context("a value is missing")?;
                find(ssts, pattern)?.context("the value is in no SST")?
            }
        };
        flip_bit(&path, offset, self.rng.u8(0..8))?;
        Ok(path)
    }

    /// Checks that the store has a replica of `key`. Otherwise, requests one for the next attempt.
    async fn acquire_replica(&self, checks: &Checks, key: &Bytes) -> anyhow::Result<()> {
        let region = checks.regions.locate(RAW, key).context("the region is not listed")?;
        if self.store.has_replica(&region) {
            return Ok(());
        }
        checks.admin.move_replica(region.id, region.peers[0].store_id.0, self.store.id).await?;
        bail!("{} has no replica of region {}", self.store.node_id, region.id)
    }

    /// Compacts the store, so that its SSTs hold all of its data and nothing else.
    async fn compact(&self) -> anyhow::Result<()> {
        let response = http::post(&self.status_addr, "/compact", "", REACTION_TIMEOUT).await?;
        ensure!(response.status == 200, "the compaction failed: {}", response.body);
        Ok(())
    }

    async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let response = http::get(&self.status_addr, "/metrics", DETECTION_TIMEOUT).await?;
        let line = response.body.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.rsplit(' ').next());
        Ok(value.with_context(|| format!("the store has no metric {name}"))?.parse()?)
    }
}

/// Lists the SSTs with user data below `dir`.
fn data_ssts(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let holds_data = DATA_FAMILIES.iter().any(|cf| dir.ends_with(Path::new("tables").join(cf)));
    let mut ssts = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            ssts.extend(data_ssts(&path)?);
        } else if holds_data {
            ssts.push(path);
        }
    }
    Ok(ssts)
}

/// Returns the first file that contains `pattern`, and the pattern's offset.
fn find(paths: Vec<PathBuf>, pattern: &[u8]) -> io::Result<Option<(PathBuf, u64)>> {
    for path in paths {
        let bytes = fs::read(&path)?;
        if let Some(offset) = bytes.windows(pattern.len()).position(|window| window == pattern) {
            return Ok(Some((path, offset as u64)));
        }
    }
    Ok(None)
}

pub(crate) fn flip_bit(path: &Path, offset: u64, bit: u8) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ (1 << bit)], offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flips_one_bit_and_only_in_user_data() {
        let root = tempfile::tempdir().unwrap();
        for dir in ["engine/tables/meta", "engine/tables/write", "raft"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
            fs::write(root.path().join(dir).join("1"), "a value").unwrap();
        }
        let ssts = data_ssts(root.path()).unwrap();
        assert_eq!(ssts, [root.path().join("engine/tables/write/1")]);

        let (path, offset) = find(ssts, b"value").unwrap().unwrap();
        flip_bit(&path, offset, 5).unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "a Value");
    }
}
