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
pub(super) struct Slots {
    share: usize,
    total: Arc<Semaphore>,
    hosts: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
}

/// One host's access to the slots.
#[derive(Clone, Debug)]
pub(super) struct Share {
    host: Arc<Semaphore>,
    total: Arc<Semaphore>,
}

/// One permit from a host's share, and one from the total.
pub(crate) type Permit = [OwnedSemaphorePermit; 2];

impl Slots {
    pub(super) fn new(share: usize, total: usize) -> Slots {
        Slots { share, total: Arc::new(Semaphore::new(total)), hosts: Mutex::default() }
    }

    /// Creates a quarter more slots than one host may use.
    pub(super) fn with_reserve(share: usize) -> Slots {
        Slots::new(share, share + share / 4)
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
    pub(super) fn try_acquire(&self) -> Option<Permit> {
        let Share { host, total } = self.clone();
        Some([host.try_acquire_owned().ok()?, total.try_acquire_owned().ok()?])
    }

    /// Waits for the host's share first, so that its excess does not queue before other hosts.
    pub(super) async fn acquire(&self) -> Option<Permit> {
        let Share { host, total } = self.clone();
        let host = host.acquire_owned().await.ok()?;
        Some([host, total.acquire_owned().await.ok()?])
    }
}
