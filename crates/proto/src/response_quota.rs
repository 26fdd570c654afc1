//! Memory accounting for outgoing responses. Responses to a slow client stay buffered in this
//! process, so the server needs to track them until they are sent.

use std::{fmt, sync::Arc};

use bytes::Bytes;

/// A hook that is called with each response chunk before the chunk is sent. The hook charges the
/// chunk to a quota, and returns the same bytes in a wrapper that releases the charge on drop.
///
/// Large fields that are sent without copying bypass the hook, because their producer already
/// accounts for them.
#[derive(Clone, Default)]
pub struct ResponseQuota(Option<Arc<dyn Fn(Bytes) -> Bytes + Send + Sync>>);

impl ResponseQuota {
    /// Creates a hook that calls `charge` for each response chunk.
    pub fn new(charge: impl Fn(Bytes) -> Bytes + Send + Sync + 'static) -> ResponseQuota {
        ResponseQuota(Some(Arc::new(charge)))
    }

    pub(crate) fn track(&self, chunk: Bytes) -> Bytes {
        match &self.0 {
            Some(charge) => charge(chunk),
            None => chunk,
        }
    }
}

impl fmt::Debug for ResponseQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResponseQuota").field(&self.0.is_some()).finish()
    }
}
