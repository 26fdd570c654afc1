//! Pins the key mode, and drives its release (`scheduler/key_mode.rs`).
//!
//! An attempt to release the mode can outlast a client's RPC timeout. It therefore runs in a task,
//! and the client polls.

use client::dial;
use futures_util::{FutureExt as _, future::join_all};
use proto::internal::{
    ReleaseKeyModeResponse, ReleaseStepRequest, ReleaseStepResponse,
    store_recovery_client::StoreRecoveryClient,
};
use rpc::convert;
use runtime::Rng;
use scheduler::{Error, KeyModeRelease, ReleaseStep};
use tokio::time::timeout;
use tonic::{Response, Status};
use types::{ApiMode, KeyMode, StoreId, limits::STORE_CALLBACK_TIMEOUT};

use super::PlacementService;
use crate::service::pd::status;

/// The state of the task that runs this member's attempt.
#[derive(Debug, Default)]
pub(super) struct ReleaseTask {
    is_running: bool,
    /// The last attempt's failure, until a client has received it.
    failure: Option<Failure>,
}

#[derive(Debug, Default)]
struct Failure {
    reason: String,
    has_data: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { reason: error.to_string(), has_data: false }
    }
}

impl PlacementService {
    /// Pins the key mode unless it is pinned, and returns it. The setting overrides `requested`.
    pub(super) async fn pin_key_mode(&self, requested: KeyMode) -> Result<KeyMode, Status> {
        let mut is_first = false;
        let pinned = self.scheduler.run(|scheduler, _| {
            is_first = scheduler.key_mode()?.value.is_none();
            scheduler.pin_key_mode(self.configured_key_mode.unwrap_or(requested))
        });
        let mode = pinned.await.map_err(status)?;

        if is_first {
            tracing::info!(%mode, "pinned the key mode; see `tinykv key-mode --help`");
        }
        Ok(mode)
    }

    /// Pins the key mode to `storage.key-mode`, if that is set.
    pub(super) async fn pin_configured_key_mode(&self) -> Result<(), Status> {
        let (ApiMode::V1, Some(wanted)) = (self.scheduler.api_mode(), self.configured_key_mode)
        else {
            return Ok(());
        };
        let pinned = self.pin_key_mode(wanted).await?;
        if pinned != wanted {
            tracing::warn!(%pinned, %wanted, "storage.key-mode differs from the pinned key mode");
        }
        Ok(())
    }

    pub(super) async fn on_release_key_mode(&self) -> Result<ReleaseKeyModeResponse, Status> {
        let mut pinned = None;
        let is_released = self.scheduler.run(|scheduler, _| {
            pinned = scheduler.key_mode()?.value;
            scheduler.is_key_mode_released()
        });
        if is_released.await.map_err(status)? {
            return Ok(ReleaseKeyModeResponse { released: true, ..Default::default() });
        }
        if pinned.is_some() && pinned == self.configured_key_mode {
            let detail = "storage.key-mode fixes the key mode; restart without the setting";
            return Err(status(Error::Invalid { detail: detail.to_owned() }));
        }

        let mut task = self.release.lock();
        if !task.is_running {
            task.is_running = true;
            tokio::spawn(self.clone().run_release_task().boxed());
        }
        let Failure { reason, has_data } = task.failure.take().unwrap_or_default();
        Ok(ReleaseKeyModeResponse { released: false, failure: reason, has_data })
    }

    async fn run_release_task(self) {
        let result = tokio::select! {
            result = self.attempt_release() => result,
            error = self.scheduler.deposed() => Err(error.into()),
        };
        match &result {
            Ok(()) => tracing::info!("released the key mode"),
            Err(Failure { reason, .. }) => tracing::debug!(reason, "cannot release the key mode"),
        }
        *self.release.lock() = ReleaseTask { is_running: false, failure: result.err() };
    }

    async fn attempt_release(&self) -> Result<(), Failure> {
        let id = Rng::from_entropy().u64();
        let start = self.scheduler.run(|scheduler, now| scheduler.start_key_mode_release(now, id));
        let mut release = start.await?;
        let steps = self.run_steps(&mut release).await;

        // End a failed attempt too, so that the stores can cache the mode again.
        let finish =
            self.scheduler.run(|scheduler, now| scheduler.finish_key_mode_release(now, &release));
        steps.and(finish.await.map_err(Failure::from))
    }

    async fn run_steps(&self, release: &mut KeyModeRelease) -> Result<(), Failure> {
        let stores = release.stores().clone();
        while let Some(step) = release.step() {
            let calls = stores.iter().map(|(id, address)| self.call_store(step, *id, address));
            // Report an unreachable store first, because the client runs GC if it hears of data.
            let responses: Result<Vec<_>, _> = join_all(calls).await.into_iter().collect();

            for (id, response) in stores.keys().zip(responses?) {
                if response.has_data {
                    let reason = format!("store {id} still holds keys, locks or old versions");
                    return Err(Failure { reason, has_data: true });
                }
                let regions = response.empty_regions.into_iter().map(convert::region);
                release.on_completed(*id, regions.map(|region| region.range).collect());
            }
        }
        Ok(())
    }

    async fn call_store(
        &self,
        step: ReleaseStep,
        id: StoreId,
        address: &str,
    ) -> Result<ReleaseStepResponse, Failure> {
        let request = ReleaseStepRequest { cluster_id: self.pd.cluster_id().0, store_id: id.0 };
        let call = async {
            let dialer = dial::Dialer::to(address, STORE_CALLBACK_TIMEOUT, self.pd.security());
            let dialer = dialer.map_err(|error| error.to_string())?;
            let channel = dialer.connect().await.map_err(|error| dial::innermost(&error))?;

            let mut store = StoreRecoveryClient::new(channel);
            let response = match step {
                ReleaseStep::Precheck | ReleaseStep::Verify => store.check_empty(request).await,
                ReleaseStep::Forget => store.forget_key_mode(request).await,
            };
            response.map(Response::into_inner).map_err(|status| dial::reason(&status))
        };

        let result = timeout(ReleaseStep::TIMEOUT, call).await;
        result.unwrap_or_else(|_| Err("timed out".to_owned())).map_err(|reason| Failure {
            reason: format!("store {id} at {address} did not confirm: {reason}"),
            has_data: false,
        })
    }
}
