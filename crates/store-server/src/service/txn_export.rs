//! The `tinykv.internal.TxnExport` service, which lists the transactional keys written since a
//! given timestamp. An incremental backup reads only those keys.

use std::pin::pin;

use engine::Snapshot;
use proto::internal::{WrittenRequest, WrittenResponse, txn_export_server::TxnExport};
use rpc::net::acceptor::check_scope;
use storage::ReadTarget;
use store_control::admission::Kind;
use tonic::{Request, Response, Status};
use txn::Read;
use types::{KeyRange, Region, RegionError, TimeStamp, limits};

use crate::kv::{KvService, admission::WORK, errors::ErrorResponse, reads::ReadBudget};

/// The maximum number of keys per response. The limit bounds the caller's memory usage, because the
/// caller next reads the values of all returned keys.
const KEYS_PER_RESPONSE: usize = 1024;

/// A store's transactional export service.
#[derive(Clone, Debug)]
pub(crate) struct TxnExportService(pub(crate) KvService);

impl TxnExport for TxnExportService {
    async fn written(
        &self,
        request: Request<WrittenRequest>,
    ) -> Result<Response<WrittenResponse>, Status> {
        check_scope(&request)?;
        let kv = self.0.for_caller(&request);
        let WrittenRequest { context, start_key, end_key, since, until } = request.into_inner();

        let range = KeyRange { start: start_key, end: end_key };
        let target = ReadTarget::Range(&range);
        let requested = range.clone();
        let summaries = kv.storage().summaries();
        let read =
            move |_: &ReadBudget<'_>, _: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                let range = requested.intersect(&storage::user_range(region));
                let [since, until] = [since, until].map(TimeStamp);
                txn::written(snapshot, &summaries, &range, since, until, KEYS_PER_RESPONSE)
            };

        // Run the scan as a read at `until`. Any transaction that can still commit at or below
        // `until` then already has its locks in the snapshot.
        let found = kv.read_as_of(context, until, target, read);
        let found = WORK.scope(kv.reads().admission().work(Kind::Background), found);
        WrittenResponse::into_unary(match self.0.await_split_reports(pin!(found)).await {
            Ok((Ok(found), _)) => WrittenResponse {
                keys: found.keys,
                others: found.others,
                next_key: found.next.unwrap_or_default(),
                ..WrittenResponse::default()
            },
            // An in-flight prewrite holds an in-memory lock in the range. Such locks are
            // short-lived, so ask the client to retry.
            Ok((Err(error), _)) => {
                let reason = error.to_string();
                let retry_after = limits::RETRY_READS_AFTER;
                WrittenResponse::failed(&RegionError::ServerIsBusy { reason, retry_after }.into())
            }
            Err(error) => WrittenResponse::failed(&error),
        })
    }
}
