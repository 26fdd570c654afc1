//! The steps of two-phase commit in one region, with timestamps that the test chooses.

use proto::{
    kvrpcpb::{CommitResponse, Context, GetResponse, KeyError, KvPair, Mutation, Op, ScanRequest},
    tikvpb::tikv_client::TikvClient,
};
use tonic::transport::Channel;

use super::request;
use crate::BoxFuture;

/// A store client with the request context of one region.
#[derive(Clone, Debug)]
pub struct Txn {
    /// The client, which also serves for requests that have no method here.
    pub client: TikvClient<Channel>,
    /// The context of every request.
    pub context: Context,
}

impl Txn {
    /// Sets `keys` to `value` in one committed transaction.
    pub fn put<'a>(
        &'a mut self,
        start_ts: u64,
        commit_ts: u64,
        keys: &'a [&'static str],
        value: &'static str,
    ) -> BoxFuture<'a, ()> {
        let mutations = keys.iter().map(|key| request::mutation(Op::Put, key, value)).collect();
        Box::pin(async move {
            assert_eq!(self.prewrite(start_ts, mutations).await, []);
            assert_eq!(self.commit(start_ts, commit_ts, keys).await.error, None);
        })
    }

    /// Prewrites `mutations`, and returns the key errors. Panics on a region error.
    pub fn prewrite(
        &mut self,
        start_ts: u64,
        mutations: Vec<Mutation>,
    ) -> BoxFuture<'_, Vec<KeyError>> {
        let request = request::prewrite(Some(self.context.clone()), start_ts, mutations);
        Box::pin(async move {
            let response = self.client.kv_prewrite(request).await.unwrap().into_inner();
            assert_eq!(response.region_error, None);
            response.errors
        })
    }

    /// Commits prewritten `keys`.
    pub fn commit(
        &mut self,
        start_ts: u64,
        commit_ts: u64,
        keys: &[&'static str],
    ) -> BoxFuture<'_, CommitResponse> {
        let keys = keys.iter().map(|key| (*key).into()).collect();
        let request = request::commit(Some(self.context.clone()), start_ts, commit_ts, keys);
        Box::pin(async move { self.client.kv_commit(request).await.unwrap().into_inner() })
    }

    /// Reads `key` at the timestamp `version`.
    pub fn get(&mut self, version: u64, key: &'static str) -> BoxFuture<'_, GetResponse> {
        let request = request::get(Some(self.context.clone()), key.into(), version);
        Box::pin(async move { self.client.kv_get(request).await.unwrap().into_inner() })
    }

    /// Reads the whole region at the timestamp `version`. It must have at most ten keys.
    pub fn scan(&mut self, version: u64) -> BoxFuture<'_, Vec<KvPair>> {
        let context = Some(self.context.clone());
        let request = ScanRequest { context, limit: 10, version, ..ScanRequest::default() };
        Box::pin(async move {
            let few = self.client.kv_scan(request.clone()).await.unwrap().into_inner();
            // A scan with a large limit can take a different code path, and must return the same
            // pairs.
            let many = ScanRequest { limit: 1_000, ..request };
            assert_eq!(few.pairs, self.client.kv_scan(many).await.unwrap().into_inner().pairs);
            few.pairs
        })
    }
}
