//! Keeps the client from harming a TiKV cluster, or from misreading it.
//!
//! TiKV reports neither its API mode nor its key mode, and does not keep raw requests away from
//! transactional data. The client supports plain reads and writes there, and rejects everything else
//! before it sends a request.

use types::{ApiMode, Cf, ClusterId, Code};

use super::Client;
use crate::{Direction, Error, Request, Result, txn::Command};

/// The product that a cluster runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    Tinykv,
    Tikv,
}

impl Client {
    /// Returns whether the cluster runs TiKV and PD instead of tinykv. The client then serves only
    /// plain reads and writes. Other calls fail with [`Code::Unsupported`].
    pub fn is_tikv(&self) -> bool {
        self.inner.server == Server::Tikv
    }

    /// Fails if the cluster runs TiKV.
    #[doc(hidden)]
    pub fn require_tinykv(&self) -> Result<()> {
        if self.is_tikv() { Err(not_tinykv(self.cluster_id())) } else { Ok(()) }
    }

    /// Fails if the cluster runs TiKV, and `request` would harm it or get a wrong response.
    pub(super) fn check_for_tikv(&self, request: &Request) -> Result<()> {
        if self.is_tikv()
            && let Some(hazard) = self.hazard(request)
        {
            let message =
                format!("{} is not supported on this TiKV cluster: {hazard}", request.name());
            return Err(Error::refused(Code::Unsupported, message));
        }
        Ok(())
    }

    fn hazard(&self, request: &Request) -> Option<&'static str> {
        match request {
            Request::Ttl { .. } if self.api_mode() == ApiMode::V1 => {
                Some("the request would crash a store in API mode v1, which has no TTLs")
            }
            Request::CompareAndSwap { new: None, .. } => {
                Some("a swap cannot delete the key, and would store an empty value")
            }
            Request::DeleteRange { .. } => {
                Some("it would corrupt transactional data in the range; delete single keys instead")
            }
            Request::Put { cf, .. }
            | Request::BatchPut { cf, .. }
            | Request::Delete { cf, .. }
            | Request::BatchDelete { cf, .. }
            | Request::CompareAndSwap { cf, .. }
                if *cf != Cf::Default =>
            {
                Some("a raw write outside the column family `default` can crash a store")
            }
            // In a keyspace, the end of the keyspace replaces an empty end.
            Request::Scan { range, direction: Direction::Reverse, .. }
            | Request::Txn(Command::Scan { range, direction: Direction::Reverse, .. })
                if range.end.is_empty() && self.layout_of(request).keyspace().is_none() =>
            {
                Some("a reverse scan needs an end key or a prefix")
            }
            _ => None,
        }
    }
}

/// Returns the error of a call that needs a tinykv cluster.
pub(super) fn not_tinykv(cluster: ClusterId) -> Error {
    let message = format!(
        "cluster {cluster} is not a tinykv cluster: on TiKV, only copy, export, bench, and plain \
         reads and writes of raw or transactional keys are supported"
    );
    Error::refused(Code::Unsupported, message)
}
