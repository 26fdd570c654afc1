//! A cluster as a target for reads from one snapshot: `KvGet` for `txn-read`, and SQL point queries
//! for `sql-point` and `sql-index`.

use std::rc::Rc;

use bytes::Bytes;
use client::{Client, Snapshot};
use futures_util::future::LocalBoxFuture;
use proto::coprocessor::{KeyRange, Request, Response};

use super::{
    Servers, Target,
    region::{Attempt, send_to_region},
};
use crate::{
    error::OpError,
    keys::Dataset,
    sql::{self, TablePart},
    workload::Op,
};

/// A cluster whose operations all read the same snapshot.
pub(crate) struct SnapshotTarget {
    pub(crate) client: Client,
    pub(crate) snapshot: Snapshot,
    pub(crate) dataset: Rc<Dataset>,
    pub(crate) servers: Servers,
    /// The part of the SQL table to query, or `None` to read with `KvGet`.
    pub(crate) queried: Option<TablePart>,
}

impl SnapshotTarget {
    async fn get(&self, key: &Bytes) -> Result<(), OpError> {
        self.dataset.verify_get(key, self.snapshot.get(key.clone()).await?.as_deref())
    }

    async fn query(&self, part: TablePart, key: &Bytes) -> Result<(), OpError> {
        let response = self.send_query(part, key).await?;
        if response.locked.is_some() {
            // A get resolves the lock.
            return self.get(key).await;
        }
        if !response.other_error.is_empty() {
            return Err(OpError::Rejected(response.other_error));
        }

        match part.decode_value(response.data) {
            Ok(Some(value)) => Dataset::verify_bare(key, &value),
            Ok(None) => self.dataset.verify_get(key, None),
            Err(_) => Err(OpError::Mismatch),
        }
    }

    /// Sends a point query. Table keys have no keyspace prefix, so `key` is also the request key.
    async fn send_query(&self, part: TablePart, key: &Bytes) -> Result<Response, OpError> {
        send_to_region(&self.client, self.client.txn_layout(), key, async |target, context| {
            let request = Request {
                context: Some(context),
                tp: sql::REQ_TYPE_DAG,
                data: Bytes::from_static(part.point_plan()),
                ranges: vec![KeyRange { start: key.clone(), end: types::key::successor(key) }],
                start_ts: self.snapshot.version().0,
                ..Request::default()
            };

            let mut response = self.client.send_coprocessor(target, request).await?;
            Ok(match response.region_error.take() {
                Some(error) => Attempt::RegionError(error),
                None => Attempt::Done(response),
            })
        })
        .await
    }
}

impl Target for SnapshotTarget {
    fn dataset(&self) -> &Rc<Dataset> {
        &self.dataset
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn call(&self, op: Op) -> LocalBoxFuture<'_, Result<(), OpError>> {
        let Op::Get { key } = op else { unreachable!("snapshot workloads have only gets") };
        match self.queried {
            Some(part) => Box::pin(async move { self.query(part, &key).await }),
            None => Box::pin(async move { self.get(&key).await }),
        }
    }
}
