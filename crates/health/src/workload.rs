//! Asks the stores about the applications: their hot keys, their locks and their space. The commands
//! `top`, `locks` and `du` and the dashboard show the same [`Table`]s.
//!
//! The reports are serialized as JSON output, so fields may be added but not renamed or removed.

mod locks;
mod space;
mod top;

use std::time::Duration;

use client::{Client, dial};
use futures_util::future::join_all;
use proto::internal::{WorkloadRequest, store_monitor_client::StoreMonitorClient};
use tonic::{Response, Status, transport::Channel};
use types::{Code, StoreId};

pub use self::{
    locks::{Ending, Holder, Locks, Waiter},
    space::{SpaceReport, SpaceScan},
    top::Top,
};
use crate::{Finding, KeyFormat, format};

/// The connections to all stores of a cluster.
#[derive(Debug)]
pub struct Monitor {
    /// The cluster's ID, which each store checks.
    pub cluster_id: u64,
    /// The stores. One with an invalid address has an error.
    pub stores: Vec<(StoreId, Result<StoreMonitorClient<Channel>, Status>)>,
    /// The format of the cluster's keys.
    pub keys: KeyFormat,
    /// The time limit of one call.
    pub timeout: Duration,
}

/// A call that a store has not served.
#[derive(Clone, Debug)]
pub struct StoreFailure {
    store: StoreId,
    status: Status,
}

/// A part of a report, ready to be shown.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The table's name in plain output and in HTML.
    pub id: &'static str,
    /// The heading of the table.
    pub title: &'static str,
    /// The sentence that replaces an empty table.
    pub if_empty: &'static str,
    /// The headings of the columns. Scripts read the plain output, so add new ones at the end.
    pub columns: &'static [&'static str],
    /// The index of the column that says what a row is about.
    pub name: usize,
    /// The indexes of the columns whose sum a bar shows.
    pub bar: &'static [usize],
    /// The cells, row by row.
    pub rows: Vec<Vec<Cell>>,
    /// What the dashboard adds to each row. Empty if it adds nothing.
    pub extras: Vec<RowExtra>,
    /// Whether [`Table::truncate`] has dropped rows.
    pub is_cut: bool,
}

/// The parts of a row that do not fit into a line of text.
#[derive(Clone, Debug, Default)]
pub struct RowExtra {
    /// The formatted keys after the one that names the row.
    pub next_keys: Vec<String>,
    /// The number of further keys.
    pub omitted_keys: u64,
    /// The command that acts on the row.
    pub command: String,
}

/// A value in a [`Table`]. Text has no control characters.
#[derive(Clone, Debug)]
pub enum Cell {
    /// Any text.
    Text(String),
    /// A formatted key.
    Key(String),
    /// A formatted prefix, which [`SpaceScan::new`] accepts.
    Prefix(String),
    /// A number of things.
    Count(u64),
    /// A size.
    Bytes(u64),
    /// A time in whole seconds.
    Seconds(u64),
    /// A time in microseconds.
    Micros(u64),
}

impl Monitor {
    /// Prepares the connections to the stores of `client`'s cluster.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn connect(client: &Client, timeout: Duration) -> client::Result<Monitor> {
        let keys = KeyFormat::fetch(client).await?;
        let mut stores = Vec::new();
        for store in client.stores().await? {
            let connection = dial::Dialer::to(&store.address, timeout, client.security())
                .map(|dialer| StoreMonitorClient::new(dialer.connect_lazy()))
                .map_err(|error| Status::unavailable(error.to_string()));
            stores.push((store.id, connection));
        }
        Ok(Monitor { cluster_id: client.cluster_id().0, stores, keys, timeout })
    }

    fn request(&self, keyspace: Option<u32>) -> WorkloadRequest {
        WorkloadRequest { cluster_id: self.cluster_id, keyspace }
    }

    /// Calls the store at `index` in [`Monitor::stores`].
    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        index: usize,
        send: impl FnOnce(StoreMonitorClient<Channel>) -> F,
    ) -> Result<T, StoreFailure> {
        let (store, connection) = self.stores[index].clone();
        let result = tokio::time::timeout(self.timeout, async { send(connection?).await }).await;
        let result = result.unwrap_or_else(|_| Err(Status::unavailable("does not respond")));
        result.map(Response::into_inner).map_err(|status| StoreFailure { store, status })
    }

    /// Calls all stores concurrently.
    async fn call_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        send: impl FnOnce(StoreMonitorClient<Channel>) -> F + Copy,
    ) -> (Vec<(StoreId, T)>, Vec<StoreFailure>) {
        let calls: Vec<_> = (0..self.stores.len()).map(|index| self.call(index, send)).collect();
        let mut responses = Vec::new();
        let mut failures = Vec::new();
        for (result, (store, _)) in join_all(calls).await.into_iter().zip(&self.stores) {
            match result {
                Ok(response) => responses.push((*store, response)),
                Err(failure) => failures.push(failure),
            }
        }
        (responses, failures)
    }
}

impl StoreFailure {
    /// Returns the error code.
    pub fn code(&self) -> Code {
        match self.status.code() {
            tonic::Code::PermissionDenied => Code::RoleMissing,
            _ => Code::StoreUnreachable,
        }
    }

    /// Describes the failure and its remedy.
    pub fn finding(&self) -> Finding {
        let store = self.store;
        let reason = dial::reason(&self.status);
        let reason = reason.trim_end_matches(&format!(" [{}]", self.code()));
        match self.code() {
            Code::RoleMissing => Finding::new(reason, "use a certificate that has this permission"),
            _ => Finding::new(
                format!("the result is incomplete without store {store}: {reason}"),
                "start the store, or check its log and the network",
            ),
        }
    }
}

impl Table {
    /// Keeps the first `limit` rows, and remembers whether there were more.
    pub fn truncate(&mut self, limit: usize) {
        self.is_cut |= self.rows.len() > limit;
        self.rows.truncate(limit);
        self.extras.truncate(limit);
    }

    /// Returns whether the column at `index` holds numbers.
    pub fn is_numeric(&self, index: usize) -> bool {
        self.rows.first().is_some_and(|row| row[index].number().is_some())
    }

    /// Returns the indexes of the columns other than the name.
    pub fn details(&self) -> Vec<usize> {
        (0..self.columns.len()).filter(|index| *index != self.name).collect()
    }

    /// Returns the length of a row's bar, in percent of the longest one.
    pub fn percent(&self, row: &[Cell]) -> u64 {
        let sum = |row: &[Cell]| self.bar.iter().filter_map(|it| row[*it].number()).sum::<u64>();
        let longest = self.rows.iter().map(|row| sum(row)).max().unwrap_or(0);
        (100 * sum(row)).checked_div(longest).unwrap_or(0)
    }
}

impl Cell {
    /// Returns the value without its unit, if it is a number.
    pub fn number(&self) -> Option<u64> {
        match *self {
            Cell::Text(_) | Cell::Key(_) | Cell::Prefix(_) => None,
            Cell::Count(n) | Cell::Bytes(n) | Cell::Seconds(n) | Cell::Micros(n) => Some(n),
        }
    }

    /// Formats the value for people.
    pub fn text(&self) -> String {
        match self {
            Cell::Text(text) | Cell::Key(text) | Cell::Prefix(text) => text.clone(),
            Cell::Count(count) => count.to_string(),
            Cell::Bytes(bytes) => format::bytes(*bytes),
            Cell::Seconds(seconds) => format::age(*seconds),
            Cell::Micros(micros) => format::duration(Duration::from_micros(*micros)),
        }
    }

    fn client(client: Option<&str>) -> Cell {
        Cell::Text(client.unwrap_or("unknown").to_owned())
    }
}

/// Converts the description of a client, which is empty on the wire if the client is unknown.
fn known(client: String) -> Option<String> {
    Some(client).filter(|client| !client.is_empty())
}
