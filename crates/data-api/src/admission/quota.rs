//! A semaphore of which one host can hold only a share. An HTTP client opens a connection for each
//! concurrent request, so a share per connection would not limit it.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::sync::Mutex;

#[derive(Debug)]
pub(super) struct Quota {
    share: usize,
    total: Arc<Semaphore>,
    hosts: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
}

/// One host's access to a quota.
#[derive(Clone, Debug)]
pub(super) struct Share {
    pub(super) host: Arc<Semaphore>,
    total: Arc<Semaphore>,
}

/// The same number of permits from a host's share and from the total.
pub(crate) type Permit = [OwnedSemaphorePermit; 2];

impl Quota {
    pub(super) fn new(share: usize, total: usize) -> Quota {
        Quota { share, total: Arc::new(Semaphore::new(total)), hosts: Mutex::default() }
    }

    /// Creates a quota that has a quarter more than one host may use.
    pub(super) fn with_reserve(share: usize) -> Quota {
        Quota::new(share, share + share / 4)
    }

    pub(super) fn available(&self) -> usize {
        self.total.available_permits()
    }

    pub(super) fn share_of(&self, address: IpAddr) -> Share {
        let mut hosts = self.hosts.lock();
        if hosts.len() == hosts.capacity() {
            hosts.retain(|_, host| host.strong_count() > 0);
        }

        let known = hosts.entry(address).or_default();
        let host = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(self.share)));
        *known = Arc::downgrade(&host);
        Share { host, total: Arc::clone(&self.total) }
    }
}

impl Share {
    pub(super) fn try_acquire(&self, count: u32) -> Option<Permit> {
        let Share { host, total } = self.clone();
        Some([host.try_acquire_many_owned(count).ok()?, total.try_acquire_many_owned(count).ok()?])
    }

    /// Waits for the host's share first, so that its excess does not queue before other hosts.
    pub(super) async fn acquire(&self, count: u32) -> Option<Permit> {
        let Share { host, total } = self.clone();
        let host = host.acquire_many_owned(count).await.ok()?;
        Some([host, total.acquire_many_owned(count).await.ok()?])
    }
}
