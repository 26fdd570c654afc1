//! The `tinykv.internal.RawExport` service, which streams a consistent snapshot of a region's raw
//! data for backups. Backups cannot use RawScan, because a region does not fit in one response and
//! RawScan does not return expiry times.

use std::collections::VecDeque;

use futures_util::{StreamExt, stream};
use proto::internal::{RawExportPart, RawExportRequest, RawRecord, raw_export_server::RawExport};
use rpc::{convert, net::acceptor::check_scope};
use storage::{KvPair, RawPage, Storage, View};
use store_control::admission::Kind;
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::{Cf, KeyRange, RequestContext};

use crate::kv::{admission::WORK, errors::ErrorResponse, reads::Reads};

/// The target size of one stream message in bytes. The size is large enough to amortize the switch
/// to the read pool, and small enough that a slow reader holds little memory.
const PART_BYTES: usize = 1 << 20;

/// A store's raw export service.
#[derive(Clone, Debug)]
pub(crate) struct RawExportService {
    storage: Storage,
    reads: Reads,
}

impl RawExportService {
    pub(crate) fn new(storage: Storage, reads: Reads) -> RawExportService {
        RawExportService { storage, reads }
    }
}

impl RawExport for RawExportService {
    async fn export(
        &self,
        request: Request<RawExportRequest>,
    ) -> Result<Response<BoxStream<RawExportPart>>, Status> {
        check_scope(&request)?;
        let RawExportRequest { context, start_key, end_key } = request.into_inner();
        let context = convert::context(context.as_ref());

        let parts = match self.storage.view_by_index(&context).await {
            Ok(view) => {
                let range = KeyRange { start: start_key, end: end_key };
                let remaining = Cf::ALL.map(|cf| (cf, range.clone())).into();
                let export = Export { reads: self.reads.clone(), view, context, remaining };
                stream::unfold(export, |mut export| async move {
                    let part = export.next().await?;
                    Some((Ok(part), export))
                })
                .boxed()
            }
            Err(error) => stream::iter([Ok(RawExportPart::failed(&error))]).boxed(),
        };
        Ok(Response::new(parts))
    }
}

/// The state of an export in progress.
struct Export {
    reads: Reads,
    /// The snapshot that all parts are read from.
    view: View,
    context: RequestContext,
    /// The column families and ranges that remain to be read.
    remaining: VecDeque<(Cf, KeyRange)>,
}

impl Export {
    async fn next(&mut self) -> Option<RawExportPart> {
        let (cf, range) = self.remaining.pop_front()?;
        let view = self.view.clone();
        let context = self.context;
        let scan_range = range.clone();

        let read = self.reads.run(usize::MAX, None, move |budget| {
            view.metered(budget.meter).raw_page(&context, cf, &scan_range, PART_BYTES)
        });
        let read = WORK.scope(self.reads.admission().work(Kind::Background), read);
        let RawPage { pairs, has_more } = match read.await {
            // Parts are small, so release the memory reservation right away.
            Ok((page, _)) => page,
            Err(error) => {
                self.remaining.clear();
                return Some(RawExportPart::failed(&error));
            }
        };

        if has_more && let Some((last, _)) = pairs.last() {
            let start = types::key::successor(&last.key);
            self.remaining.push_front((cf, KeyRange { start, end: range.end }));
        }

        Some(RawExportPart {
            cf: cf.name().to_owned(),
            records: pairs.into_iter().map(record).collect(),
            is_last: self.remaining.is_empty(),
            ..RawExportPart::default()
        })
    }
}

fn record((KvPair { key, value }, expire_at_ms): (KvPair, Option<u64>)) -> RawRecord {
    RawRecord { key, value, expire_at_ms: expire_at_ms.unwrap_or(0) }
}
