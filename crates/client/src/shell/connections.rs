//! Connection pools for stores. Each connection is a tonic channel, which connects on first use and
//! reconnects after a failure.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tls::Security;
use tokio::time::Instant;
use types::{Code, RegionError, sync::Mutex};

use super::{commands::Connection, dial::Dialer, tikv::Server};
use crate::request::StoreError;

/// The maximum number of background commands per `BatchCommands` message.
const BACKGROUND_BATCH_MAX: usize = 128;

/// The minimum age of a pool that is closed. It limits the reconnects while DNS is out of date.
const POOL_AGE_MIN: Duration = Duration::from_millis(500);

/// A pool of connections per store, used round-robin.
#[derive(Debug)]
pub(super) struct Connections {
    server: Server,
    per_store: usize,
    batch: Option<usize>,
    connect_timeout: Duration,
    security: Security,
    stores: Mutex<HashMap<Arc<str>, Arc<Pool>>>,
}

#[derive(Debug)]
struct Pool {
    connections: Vec<Connection>,
    next: AtomicUsize,
    created_at: Instant,
    /// A batching connection for background commands, such as commits of secondary keys. `None` if
    /// the regular connections already use batching.
    background: Option<Connection>,
}

impl Pool {
    fn next(&self) -> Connection {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        self.connections[index % self.connections.len()].clone()
    }
}

impl Connections {
    /// Creates pools of `per_store` connections each. `batch` is passed to [`Connection::new`].
    pub(super) fn new(
        server: Server,
        per_store: usize,
        batch: Option<usize>,
        connect_timeout: Duration,
        security: Security,
    ) -> Connections {
        let stores = Mutex::default();
        Connections {
            server,
            per_store: per_store.max(1),
            batch,
            connect_timeout,
            security,
            stores,
        }
    }

    /// Returns the next connection to `address`, or an error message if the address is invalid.
    pub(super) fn get(&self, address: &Arc<str>) -> Result<Connection, String> {
        Ok(self.pool(address)?.next())
    }

    /// Returns a batching connection to `address` for background commands.
    pub(super) fn background(&self, address: &Arc<str>) -> Result<Connection, String> {
        let pool = self.pool(address)?;
        Ok(pool.background.clone().unwrap_or_else(|| pool.next()))
    }

    /// Closes the connections to `address` if `error` shows that they lead to the wrong store. The
    /// next request then resolves the host name again. Requests in flight are not affected.
    pub(super) fn on_store_error(&self, address: &str, error: &StoreError) {
        let (StoreError::Region(RegionError::StoreNotMatch { .. })
        | StoreError::Refused { code: Code::ClusterMismatch, .. }) = error
        else {
            return;
        };

        let mut stores = self.stores.lock();
        if stores.get(address).is_some_and(|pool| pool.created_at.elapsed() >= POOL_AGE_MIN) {
            stores.remove(address);
        }
    }

    fn pool(&self, address: &Arc<str>) -> Result<Arc<Pool>, String> {
        let mut stores = self.stores.lock();
        if let Some(pool) = stores.get(address) {
            return Ok(Arc::clone(pool));
        }

        let dialer = Dialer::to_store(address, self.connect_timeout, &self.security)
            .map_err(|error| error.to_string())?;
        let channels: Vec<_> = (0..self.per_store).map(|_| dialer.connect_lazy()).collect();
        let background = match self.batch {
            None => {
                Some(Connection::new(channels[0].clone(), self.server, Some(BACKGROUND_BATCH_MAX)))
            }
            Some(_) => None,
        };
        let open = |channel| Connection::new(channel, self.server, self.batch);
        let connections = channels.into_iter().map(open).collect();

        let created_at = Instant::now();
        let pool =
            Arc::new(Pool { connections, next: AtomicUsize::new(0), created_at, background });
        stores.insert(Arc::clone(address), Arc::clone(&pool));
        Ok(pool)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_are_used_round_robin() {
        let connections =
            Connections::new(Server::Tinykv, 2, None, Duration::from_secs(1), Security::default());
        let address: Arc<str> = "127.0.0.1:1".into();
        for _ in 0..5 {
            connections.get(&address).unwrap();
            connections.background(&address).unwrap();
        }
        let stores = connections.stores.lock();
        assert_eq!((stores.len(), stores[&address].connections.len()), (1, 2));
        assert_eq!(stores[&address].next.load(Ordering::Relaxed), 5);
    }
}
