//! Pushes a full-table `COUNT` down to the coprocessor, one region at a time, as a SQL layer would.

use std::rc::Rc;

use proto::coprocessor::{KeyRange, Request, Response};

use super::{
    Target,
    routes::recover,
    tikv::TikvTarget,
    wire::{self, UnaryClient},
};
use crate::{error::OpError, generator::sql};

/// Counts the rows that match the filter in `sql::count_plan`. The query does a full table scan.
///
/// # Errors
/// Returns an error if a store rejects a request or does not respond.
pub(crate) async fn count(target: &TikvTarget) -> Result<u64, OpError> {
    let routes = target.routes();
    let dataset = target.dataset();
    let mut start = dataset.key(0);
    let mut total = 0;
    let mut attempt = 0;
    let mut last_rejection = None;

    while start < *dataset.end() {
        let route = match last_rejection.take() {
            Some((route, error)) => recover(routes, &start, route, error, attempt).await?,
            None => routes.of_key(&start).await?,
        };

        let end = route.end_before(dataset.end()).clone();
        let request = Request {
            context: Some(route.context.clone()),
            tp: sql::REQ_TYPE_DAG,
            data: sql::count_plan().into(),
            ranges: vec![KeyRange { start: start.clone(), end: end.clone() }],
            start_ts: target.version(),
            ..Default::default()
        };
        let mut client: UnaryClient = route.store.unary_client(0);
        let frame = proto::frame(&request);
        let response: Response =
            wire::unary(&mut client, "/tikvpb.Tikv/Coprocessor", frame).await?;

        if let Some(error) = response.region_error {
            attempt += 1;
            last_rejection = Some((Rc::clone(&route), *error));
            continue;
        }
        if response.locked.is_some() {
            return Err(OpError::Locked);
        }
        if !response.other_error.is_empty() {
            return Err(OpError::Rejected(response.other_error));
        }

        total += sql::decode_count(response.data).map_err(|_| OpError::Mismatch)?;
        attempt = 0;
        start = end;
    }
    Ok(total)
}
