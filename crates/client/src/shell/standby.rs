//! The requests with which `tinykv restore` runs a standby ([`types::standby`]).

use std::{collections::BTreeMap, time::Duration};

use proto::internal::{
    ListDeletionsRequest, RangeDeletion, UpdateHistoryRequest, UpdateStandbyRequest,
};
use serde_json::json;
use types::{Code, KeyRange, StoreId, TimeStamp, standby::Standby};

use super::{
    Client,
    admin::{AdminError, Method},
};
use crate::{Error, Keyspace, KeyspaceState, Result};

impl Client {
    /// Returns a client whose writes carry a standby's fencing token.
    #[doc(hidden)]
    #[must_use]
    pub fn with_standby_token(&self, standby_token: u64) -> Client {
        Client { standby_token, ..self.clone() }
    }

    /// Returns whether this client's writes carry a standby's fencing token.
    #[doc(hidden)]
    pub fn is_standby_follower(&self) -> bool {
        self.standby_token != 0
    }

    /// Stores `update` if it has the next revision. Returns the resulting standby state, and the
    /// stores that do not enforce its token yet. Requires the `admin` role.
    #[doc(hidden)]
    pub async fn update_standby(&self, update: Option<Standby>) -> Result<(Standby, Vec<StoreId>)> {
        let state = update.map(|state| state.encode().into());
        let request = UpdateStandbyRequest { cluster_id: 0, state };
        let response = self.inner.scheduler.update_standby(request).await?;

        let state = Standby::decode(&response.state).map_err(|error| {
            Error::refused(Code::NewerFormat, format!("cannot decode the standby state: {error}"))
        })?;
        Ok((state, response.pending_stores.into_iter().map(StoreId).collect()))
    }

    /// Returns a standby's `checkpoint_ts` and `target_ts`, or `None` for any other cluster.
    #[doc(hidden)]
    pub async fn standby_progress(&self) -> Result<Option<(TimeStamp, TimeStamp)>> {
        let backups = self.admin().request(Method::Get, "/pd/api/v1/backups").await;
        let backups = backups.map_err(|error| error.during("read the standby state"))?;
        let Some(standby) = backups.get("standby") else {
            return Ok(None);
        };

        let Some(target_ts) = standby["target_ts"].as_u64() else {
            let what = "the standby state has no target_ts".to_owned();
            return Err(Error::BadAnswer { who: "the scheduler".to_owned(), what });
        };
        let checkpoint_ts = standby["checkpoint_ts"].as_u64().unwrap_or(0);
        Ok(Some((TimeStamp(checkpoint_ts), TimeStamp(target_ts))))
    }

    /// Records that `range` was restored from a snapshot at `source_ts`. Unless `start_ts` is zero,
    /// the range's MVCC history begins there.
    #[doc(hidden)]
    pub async fn record_restore(
        &self,
        range: &KeyRange,
        source_ts: TimeStamp,
        start_ts: TimeStamp,
    ) -> Result<()> {
        let request = UpdateHistoryRequest {
            cluster_id: 0,
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            source_ts: source_ts.0,
            start_ts: start_ts.0,
        };
        self.inner.scheduler.update_history(request).await.map(drop)
    }

    /// Returns the range and the end of each range deletion that may have run after `since`.
    #[doc(hidden)]
    pub async fn range_deletions(&self, since: TimeStamp) -> Result<Vec<(KeyRange, TimeStamp)>> {
        let request = ListDeletionsRequest { since: since.0, ..Default::default() };
        let deletions = self.inner.scheduler.list_deletions(request).await?.deletions;
        let convert =
            |it: RangeDeletion| (KeyRange::new(it.start_key, it.end_key), TimeStamp(it.end_ts));
        Ok(deletions.into_iter().map(convert).collect())
    }

    /// Creates the missing keyspaces of `wanted`, and updates the state and settings of the others.
    #[doc(hidden)]
    pub async fn mirror_keyspaces(&self, wanted: &[Keyspace]) -> Result<()> {
        let existing = self.keyspaces().await?;
        for keyspace in wanted {
            let keyspace = &keyspace.for_copy();
            let index = existing.binary_search_by_key(&keyspace.id, |found| found.id).ok();
            let found = index.map(|index| &existing[index]);
            let found = found.filter(|found| found.name == keyspace.name);

            // An archived keyspace can only become a tombstone.
            if let Some(found) = found.filter(|found| found.state <= KeyspaceState::Disabled) {
                self.update_keyspace(&found.for_copy(), keyspace).await?;
            }
            // This call also advances the state of an existing keyspace.
            if found.is_none_or(|found| found.state < keyspace.state) {
                self.create_keyspace(keyspace).await?;
            }
        }
        Ok(())
    }

    /// Copies the settings of `wanted`, and enables the keyspace again if `wanted` is enabled.
    async fn update_keyspace(&self, found: &Keyspace, wanted: &Keyspace) -> Result<()> {
        let name = &found.name;
        let admin = self.admin();
        let path = format!("/pd/api/v2/keyspaces/{name}");
        let failed = |error: AdminError| error.during(&format!("update keyspace {name}"));

        if found.state > wanted.state {
            let enable = Method::Put(json!({ "state": "enabled" }));
            admin.request(enable, &format!("{path}/state")).await.map_err(failed)?;
        }

        let mut changes = BTreeMap::new();
        for key in found.config.keys().chain(wanted.config.keys()) {
            if found.config.get(key) != wanted.config.get(key) {
                changes.insert(key, wanted.config.get(key));
            }
        }
        if !changes.is_empty() {
            let update = Method::Patch(json!({ "config": changes }));
            admin.request(update, &format!("{path}/config")).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the scheduler's `gc.life-time`, or `None` if automatic GC is off.
    #[doc(hidden)]
    pub async fn gc_life_time(&self) -> Result<Option<Duration>> {
        let state = self.admin().request(Method::Get, "/pd/api/v1/gc/safepoint").await;
        let state = state.map_err(|error| error.during("read the GC state"))?;
        Ok(state["life_time_ms"].as_u64().map(Duration::from_millis))
    }
}
