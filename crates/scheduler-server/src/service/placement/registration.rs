//! The scheduler's side of store registration.
//!
//! Before registering a store, the scheduler probes both the address that the store advertises and
//! the store's previous address. The core uses the probe results to accept or reject the store (see
//! [`scheduler::JoinRequest`]).

use client::dial;
use proto::internal::{self, WhoIsThereRequest, presence_client::PresenceClient};
use rpc::convert;
use scheduler::{Error, JoinOutcome, JoinRequest, ProbeResult, Responder, SplitThresholds};
use tls::Security;
use tokio::time::timeout;
use tonic::{Response, Status};
use types::{ClusterId, FeatureLevel, StoreId, limits::STORE_CALLBACK_TIMEOUT};

use super::{PlacementService, parse_api_mode};
use crate::service::pd::{check_address, status};

/// The prefix of the placeholder address of an embedded store. An embedded store runs in the
/// scheduler's process and has no socket.
const EMBEDDED: &str = "embedded-store-";

impl PlacementService {
    pub(super) async fn on_join(
        &self,
        request: internal::JoinRequest,
    ) -> Result<internal::JoinResponse, Status> {
        self.pd.check_cluster(request.cluster_id)?;
        let Some(store) = request.store else {
            return Err(Status::invalid_argument("invalid join request: the store is missing"));
        };
        check_address(&store)?;

        if let Some(request) = request.api_mode.map(parse_api_mode).transpose()? {
            // The store already asked for this API mode before it created its data directory, but
            // make the choice again. If the store chose v1, the choice was kept only in the
            // leader's memory, and a leader change since then would have lost it.
            let cluster = self.local_member.choose_api_mode(request).await.map_err(status)?;
            if cluster != request {
                return Err(status(Error::ApiModeMismatch { cluster, request }));
            }
        }

        let store = convert::store_from_proto(store);
        let found = self.probe_addresses(store.id, &store.address, request.start).await?;
        if let Responder::Unreachable(reason) = &found.responder {
            tracing::warn!(
                store = %store.id,
                address = store.address,
                reason,
                "store is unreachable at its advertised address"
            );
        }

        let id = store.id;
        let joining = JoinRequest {
            store,
            first_regions: request.first_regions.into_iter().map(convert::region).collect(),
            supported_level: FeatureLevel::from_wire(request.knows_level),
            registration: request.standing.map(convert::registration_state),
            probe: found,
        };
        let config = self.pd.initial_config();
        let joined = self.scheduler.run(move |scheduler, _| {
            let joined = scheduler.join(joining, config)?;
            let response = internal::JoinResponse {
                must_forget_regions: joined.value == JoinOutcome::MustDiscardRegions,
                feature_level: scheduler.level().0,
                // Stores of 0.5.0 choose the default of their locks by this level.
                initial_level: if scheduler.keeps_locks_in_memory() {
                    FeatureLevel::OLDEST.0
                } else {
                    0
                },
                witnessed_log_mark: scheduler.witnessed_log_mark(id),
            };
            Ok(scheduler::Response { value: response, after: joined.after })
        });

        let response = joined.await.map_err(status)?;
        self.pin_configured_key_mode().await?;
        Ok(response)
    }

    pub(super) async fn on_stay(
        &self,
        request: internal::StayRequest,
    ) -> Result<internal::StayResponse, Status> {
        let id = StoreId(request.store_id);
        self.check_store_cluster(id, request.cluster_id)?;
        let supported_level = FeatureLevel::from_wire(request.knows_level);
        let registration = request.standing.map(convert::registration_state);

        let renewed = self.scheduler.run(move |scheduler, _| {
            let renewed = scheduler.renew_registration(id, supported_level, registration)?;
            scheduler.witness_log_mark(id, request.log_mark);
            if let Some(reported) = request.split_thresholds {
                let internal::SplitThresholds { size, keys, queries_per_second, bytes_per_second } =
                    reported;
                let thresholds =
                    SplitThresholds { size, keys, queries_per_second, bytes_per_second };
                scheduler.set_split_thresholds(id, thresholds);
            }
            Ok(scheduler::Response { value: scheduler.level(), after: renewed.after })
        });

        let level = renewed.await.map_err(status)?;
        Ok(internal::StayResponse { feature_level: level.0 })
    }

    /// Rejects and records a call from a store of another cluster.
    pub(super) fn check_store_cluster(&self, store: StoreId, cluster: u64) -> Result<(), Status> {
        let checked = self.pd.check_cluster(cluster);
        if checked.is_err() && cluster != 0 {
            self.local_member.on_foreign_store(store, ClusterId(cluster));
        }
        checked
    }

    /// Finds out which process is listening at the address that store `id` advertises, and whether
    /// another copy of the store is still running at its previously registered address. `start` is
    /// a random number that identifies the store process that is registering.
    async fn probe_addresses(
        &self,
        id: StoreId,
        address: &str,
        start: u64,
    ) -> Result<ProbeResult, Status> {
        if address.starts_with(EMBEDDED) {
            return Ok(ProbeResult { responder: Responder::SameProcess, is_duplicate: false });
        }

        let known = match self.scheduler.run(move |scheduler, _| scheduler.get_store(id)).await {
            Ok(info) => Some(info.store.address),
            Err(Error::StoreNotFound { .. } | Error::NotBootstrapped) => None,
            Err(error) => return Err(status(error)),
        };
        let previous_address =
            known.filter(|known| known != address && !known.starts_with(EMBEDDED));

        // Probe the previous address too, because another process with this store's ID may still
        // run there.
        let security = self.pd.security();
        let probe_previous =
            async { fetch_identity(previous_address.as_ref()?, security).await.ok() };
        let (responder, at_previous_address) =
            tokio::join!(fetch_identity(address, security), probe_previous);

        let cluster_id = self.pd.cluster_id().0;
        let responder = match responder {
            Ok(found) if found.cluster_id != cluster_id => Responder::Unreachable(
                "the address belongs to a store of another cluster".to_owned(),
            ),
            Ok(found) if found.store_id == id.0 && found.start == start => Responder::SameProcess,
            Ok(found) => Responder::Other(StoreId(found.store_id)),
            Err(reason) => Responder::Unreachable(reason),
        };
        let runs_elsewhere = at_previous_address.is_some_and(|found| {
            (found.cluster_id, found.store_id) == (cluster_id, id.0) && found.start != start
        });
        Ok(ProbeResult { responder, is_duplicate: runs_elsewhere })
    }
}

/// Asks the store at `address` for its cluster ID, its store ID, and the random number that
/// identifies its process.
///
/// # Errors
/// Returns an error message if no store responds at that address.
async fn fetch_identity(
    address: &str,
    security: &Security,
) -> Result<internal::WhoIsThereResponse, String> {
    let request = async {
        let endpoint = dial::Dialer::to(address, STORE_CALLBACK_TIMEOUT, security);
        let endpoint = endpoint.map_err(|error| error.to_string())?;
        let channel = endpoint.connect().await.map_err(|error| dial::innermost(&error))?;
        let response = PresenceClient::new(channel).who_is_there(WhoIsThereRequest {}).await;
        response.map(Response::into_inner).map_err(|status| dial::reason(&status))
    };
    match timeout(STORE_CALLBACK_TIMEOUT, request).await {
        Ok(response) => response,
        Err(_) => Err(format!("timed out after {STORE_CALLBACK_TIMEOUT:?}")),
    }
}
