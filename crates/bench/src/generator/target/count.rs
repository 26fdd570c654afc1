//! An aggregate over all rows of the data set, as SQL layers have stores compute it: each region counts its own.

use std::rc::Rc;

use proto::coprocessor::{KeyRange, Request, Response};

use super::{
    Target,
    routes::recover,
    tikv::TikvTarget,
    wire::{self, UnaryClient},
};
use crate::{error::OpError, generator::sql};

/// Counts some of the rows, of which every one has to be looked at. Returns how many they are.
///
/// # Errors
/// A store refuses, or does not answer.
pub(crate) async fn count(target: &TikvTarget) -> Result<u64, OpError> {
    let (routes, dataset) = (target.routes(), target.dataset());
    let (mut start, mut counted) = (dataset.key(0), 0);
    let (mut attempt, mut turned_away) = (0, None);
    while start < *dataset.end() {
        let route = match turned_away.take() {
            Some((route, error)) => recover(routes, &start, route, error, attempt).await?,
            None => routes.of_key(&start).await?,
        };
        let end = route.end_before(dataset.end()).clone();
        let request = Request {
            context: Some(route.context.clone()),
            tp: sql::PLAN,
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
            turned_away = Some((Rc::clone(&route), *error));
            continue;
        }
        if response.locked.is_some() {
            return Err(OpError::Locked);
        }
        if !response.other_error.is_empty() {
            return Err(OpError::Refused(response.other_error));
        }
        counted += sql::counted(response.data).map_err(|_| OpError::Mismatch)?;
        (attempt, start) = (0, end);
    }
    Ok(counted)
}
