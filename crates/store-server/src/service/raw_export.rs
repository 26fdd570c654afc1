//! `tinykv.internal.RawExport`: the raw data of a region as they are at one moment, for backups. They take more than one
//! answer may have, and end at moments that no scan of TiKV's tells.

use std::collections::VecDeque;

use futures_util::{StreamExt, stream};
use proto::internal::{RawExportPart, RawExportRequest, RawRecord, raw_export_server::RawExport};
use rpc::{convert, net::acceptor::space_of};
use storage::{KvPair, RawPage, Storage, View};
use tonic::{Request, Response, Status, codegen::BoxStream};
use types::{Cf, KeyRange, RequestContext};

use crate::kv::{errors::Answer, reads::Reads};

/// Bytes of one part: long enough that the change of threads for each costs nothing, short enough that a slow reader holds
/// little memory.
const PART_BYTES: usize = 1 << 20;

/// The service of a store.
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
        space_of(&request)?;
        let RawExportRequest { context, start_key, end_key } = request.into_inner();
        let context = convert::context(context.as_ref());
        let parts = match self.storage.view_by_index(&context).await {
            Ok(view) => {
                let range = KeyRange { start: start_key, end: end_key };
                let left = Cf::ALL.map(|cf| (cf, range.clone())).into();
                let export = Export { reads: self.reads.clone(), view, context, left };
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

/// A region that is being read.
struct Export {
    reads: Reads,
    /// Its moment.
    view: View,
    context: RequestContext,
    /// What is still to be read.
    left: VecDeque<(Cf, KeyRange)>,
}

impl Export {
    async fn next(&mut self) -> Option<RawExportPart> {
        let (cf, range) = self.left.pop_front()?;
        let (view, context, wanted) = (self.view.clone(), self.context, range.clone());
        let time = self.reads.time_max();
        let read = self.reads.run(usize::MAX, time, move |allowed| {
            view.metered(allowed.meter).raw_page(&context, cf, &wanted, PART_BYTES)
        });
        let RawPage { pairs, goes_on } = match read.await {
            // A part is small: its memory is not counted.
            Ok((page, _)) => page,
            Err(error) => {
                self.left.clear();
                return Some(RawExportPart::failed(&error));
            }
        };
        if let (true, Some((last, _))) = (goes_on, pairs.last()) {
            let start = [&last.key[..], &[0]].concat().into();
            self.left.push_front((cf, KeyRange { start, end: range.end }));
        }
        Some(RawExportPart {
            cf: cf.name().to_owned(),
            records: pairs.into_iter().map(record).collect(),
            is_last: self.left.is_empty(),
            ..RawExportPart::default()
        })
    }
}

fn record((KvPair { key, value }, expire_at_ms): (KvPair, Option<u64>)) -> RawRecord {
    RawRecord { key, value, expire_at_ms: expire_at_ms.unwrap_or(0) }
}
