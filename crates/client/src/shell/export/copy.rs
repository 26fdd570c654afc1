//! Support for tools that read a cluster which may be TiKV: its modes, bounded scans, and the GC
//! barriers of its keyspaces.

use std::time::Duration;

use proto::pdpb::{
    self, get_gc_safe_point_v2_request, keyspace_scope::Keyspace::KeyspaceId, pd_client::PdClient,
    update_service_safe_point_v2_request,
};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp};

use super::COPY_SOURCE;
use crate::{
    Client, Error, Result,
    shell::{keyspace::Scope, scheduler::check},
};

/// The key that [`Client::probe_api_mode`] reads. It need not exist.
const PROBE_KEY: &str = "probe";

impl Client {
    /// Derives the API mode from the V1 reads that a store rejects. A TTL request cannot serve as
    /// the probe, because it crashes a TiKV store that has no TTLs.
    ///
    /// # Errors
    /// Returns an error if a read fails for another reason.
    #[doc(hidden)]
    pub async fn probe_api_mode(&self) -> Result<ApiMode> {
        let client = Client { scope: Some(Scope::V1), ..self.clone() };
        if is_wrong_api(client.raw().get(PROBE_KEY).await)? {
            return Ok(ApiMode::V2);
        }

        let snapshot = client.txn().snapshot(client.timestamp().await?);
        let is_raw_only = is_wrong_api(snapshot.get(PROBE_KEY).await)?;
        Ok(if is_raw_only { ApiMode::V1Ttl } else { ApiMode::V1 })
    }

    /// Returns a client with full keys for a cluster in `api_mode`. Its scans for several pairs
    /// fail with [`Code::EntryTooLarge`] if a response exceeds 16 MiB. TiKV has no such limit.
    #[doc(hidden)]
    #[must_use]
    pub fn for_copy(&self, api_mode: ApiMode) -> Client {
        let scope = Some(Scope::of(api_mode));
        let stated_api_mode = Some(api_mode);
        Client { scope, stated_api_mode, request_source: COPY_SOURCE, ..self.clone() }
            .with_full_keys()
    }

    /// Returns the size at which the stores split regions, or `None` if the scheduler does not know it.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    #[doc(hidden)]
    pub async fn region_split_bytes(&self) -> Result<Option<u64>> {
        let state = self.inner.scheduler.get_cluster_state().await?;
        Ok(Some(state.region_split_bytes).filter(|bytes| *bytes > 0))
    }

    /// Returns whether the cluster can hold transactional keys that expire.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    #[doc(hidden)]
    pub async fn supports_deadlines(&self) -> Result<bool> {
        match self.require_deadlines().await {
            Err(error) if error.code() == Code::UpgradeUnfinished => Ok(false),
            result => Ok(if_supported(result)?.is_some()),
        }
    }

    /// Truncates `range` at the end of the cached region that contains `range.start`.
    ///
    /// # Errors
    /// Returns an error if the region cannot be located.
    #[doc(hidden)]
    pub async fn within_region(&self, key_mode: KeyMode, range: KeyRange) -> Result<KeyRange> {
        Ok(self.first_part(self.scope().layout(key_mode), range).await?.range)
    }

    /// Sets or renews the GC barrier `id` in a keyspace that has its own safe points.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable, or if GC has passed `ts`.
    #[doc(hidden)]
    pub async fn set_keyspace_barrier(
        &self,
        keyspace: u32,
        id: &str,
        ts: TimeStamp,
        ttl: Duration,
    ) -> Result<()> {
        let ttl_seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let scheduler = &self.inner.scheduler;
        let call = scheduler.call_with_failover(|channel| {
            let request = pdpb::SetGcBarrierRequest {
                header: scheduler.header(),
                keyspace_scope: Some(pdpb::KeyspaceScope { keyspace: Some(KeyspaceId(keyspace)) }),
                barrier_id: id.to_owned(),
                barrier_ts: ts.0,
                ttl_seconds,
            };
            async move { PdClient::new(channel).set_gc_barrier(request).await }
        });
        if let Some(response) = if_supported(call.await)? {
            return check(response.header.as_ref());
        }

        if self.update_safe_point_v2(keyspace, id, ts, ttl_seconds).await? > ts {
            let message = format!("the GC safe point of keyspace {keyspace} has passed {}", ts.0);
            return Err(Error::refused(Code::BackupOutdated, message));
        }
        Ok(())
    }

    /// Removes the GC barrier `id` from a keyspace.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    #[doc(hidden)]
    pub async fn remove_keyspace_barrier(&self, keyspace: u32, id: &str) -> Result<()> {
        let scheduler = &self.inner.scheduler;
        let call = scheduler.call_with_failover(|channel| {
            let request = pdpb::DeleteGcBarrierRequest {
                header: scheduler.header(),
                keyspace_scope: Some(pdpb::KeyspaceScope { keyspace: Some(KeyspaceId(keyspace)) }),
                barrier_id: id.to_owned(),
            };
            async move { PdClient::new(channel).delete_gc_barrier(request).await }
        });
        match if_supported(call.await)? {
            Some(response) => check(response.header.as_ref()),
            None => self.update_safe_point_v2(keyspace, id, TimeStamp::ZERO, -1).await.map(drop),
        }
    }

    /// Sets a keyspace's service safe point in PD 8.5 or earlier, which has no GC barriers. Only a
    /// negative `ttl` removes it. Returns the timestamp up to which the keyspace's GC may have run.
    async fn update_safe_point_v2(
        &self,
        keyspace: u32,
        id: &str,
        ts: TimeStamp,
        ttl: i64,
    ) -> Result<TimeStamp> {
        let scheduler = &self.inner.scheduler;
        let call = scheduler.call_with_failover(|channel| {
            let request = pdpb::UpdateServiceSafePointV2Request {
                header: scheduler.header(),
                keyspace: Some(update_service_safe_point_v2_request::Keyspace::KeyspaceId(
                    keyspace,
                )),
                service_id: id.to_owned().into(),
                safe_point: ts.0,
                ttl,
            };
            async move { PdClient::new(channel).update_service_safe_point_v2(request).await }
        });
        // PD 7.1 and earlier have only the cluster's safe point, whatever a keyspace's config says.
        let Some(services) = if_supported(call.await)? else { return Ok(TimeStamp::ZERO) };
        check(services.header.as_ref())?;

        // PD does not compare the two kinds of safe point. Read this one last, to miss no advance.
        let call = scheduler.call_with_failover(|channel| {
            let request = pdpb::GetGcSafePointV2Request {
                header: scheduler.header(),
                keyspace: Some(get_gc_safe_point_v2_request::Keyspace::KeyspaceId(keyspace)),
            };
            async move { PdClient::new(channel).get_gc_safe_point_v2(request).await }
        });
        let gc = call.await?;
        check(gc.header.as_ref())?;
        Ok(TimeStamp(services.min_safe_point.max(gc.safe_point)))
    }
}

/// Returns `None` if the scheduler lacks the RPC.
fn if_supported<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == Code::Unsupported => Ok(None),
        result => result.map(Some),
    }
}

/// Returns whether the store's API mode rules out a read.
fn is_wrong_api(read: Result<Option<Bytes>>) -> Result<bool> {
    // TiKV has no error codes. It uses these texts for raw and transactional reads.
    const TEXTS: [&str; 2] = ["Api version in request does not match", "ApiVersionNotMatched"];

    let Err(error) = read else { return Ok(false) };
    match error.code() {
        Code::ApiVersionMismatch => Ok(true),
        Code::KeyModeConflict => Ok(false),
        _ if TEXTS.iter().any(|text| error.to_string().contains(text)) => Ok(true),
        _ => Err(error),
    }
}
