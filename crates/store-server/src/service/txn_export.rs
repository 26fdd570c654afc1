//! `tinykv.internal.TxnExport`: which transactional keys were written since a version. A backup reads only these.

use std::pin::pin;

use engine::Snapshot;
use proto::internal::{WrittenRequest, WrittenResponse, txn_export_server::TxnExport};
use rpc::net::acceptor::space_of;
use storage::Wanted;
use tonic::{Request, Response, Status};
use txn::Read;
use types::{KeyRange, Region, RegionError, TimeStamp, limits};

use crate::kv::{KvService, errors::Answer, reads::Allowed};

/// Keys of one answer. Who asks reads their values then, and holds both in memory.
const KEYS: usize = 1024;

/// The service of a store.
#[derive(Clone, Debug)]
pub(crate) struct TxnExportService(pub(crate) KvService);

impl TxnExport for TxnExportService {
    async fn written(
        &self,
        request: Request<WrittenRequest>,
    ) -> Result<Response<WrittenResponse>, Status> {
        space_of(&request)?;
        let kv = self.0.for_caller(&request);
        let WrittenRequest { context, start_key, end_key, since, until } = request.into_inner();
        let range = KeyRange { start: start_key, end: end_key };
        let (wanted, asked) = (Wanted::Range(&range), range.clone());
        let read =
            move |_: &Allowed<'_>, _: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                let range = asked.intersect(&storage::user_range(region));
                txn::written(snapshot, &range, TimeStamp(since), TimeStamp(until), KEYS)
            };
        // As for a read: nobody commits at or below `until` from now on who is not seen here.
        let found = kv.read_as_of(context, until, wanted, read);
        WrittenResponse::into_unary(match self.0.known(pin!(found)).await {
            Ok((Ok(found), _)) => WrittenResponse {
                keys: found.keys,
                others: found.others,
                next_key: found.next.unwrap_or_default(),
                ..WrittenResponse::default()
            },
            // Somebody is about to lock a key. He is through in a moment.
            Ok((Err(error), _)) => {
                let (reason, retry_after) = (error.to_string(), limits::RETRY_READS_AFTER);
                WrittenResponse::failed(&RegionError::ServerIsBusy { reason, retry_after }.into())
            }
            Err(error) => WrittenResponse::failed(&error),
        })
    }
}
