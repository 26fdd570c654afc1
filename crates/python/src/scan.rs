//! A scan, which starts without a call that the program would have to await.

use std::sync::Arc;

use client::{ScanOptions, Scanner};
use futures_util::{FutureExt as _, future::BoxFuture};
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::{
    call::Call,
    cluster::Owned,
    convert::{Data, Failure, Hinted, to_tuples},
    process::Local,
    reader::Source,
};

#[pyclass(frozen)]
pub(crate) struct Scan(Local<Arc<Pages>>);

struct Pages {
    source: Source,
    options: ScanOptions,
    state: Mutex<State>,
}

enum State {
    Opening(BoxFuture<'static, Result<Owned<Scanner>, Failure>>),
    Open(Owned<Scanner>),
}

impl Scan {
    pub(crate) fn new(source: Source, options: ScanOptions) -> Scan {
        // The scan must not see the writes that the caller makes before it reads a page.
        let opening = source.cluster().process.start(source.clone().scanner(options.clone()));
        let state = Mutex::new(State::Opening(opening));
        Scan(Local::new(Arc::new(Pages { source, options, state })))
    }
}

#[pymethods]
impl Scan {
    /// Returns the next page, which is empty at the end. A failed call can be repeated.
    fn next_page(&self) -> PyResult<Call> {
        let pages = Arc::clone(self.0.get()?);
        Ok(pages.source.cluster().call(async move { pages.next().await }))
    }
}

impl Pages {
    async fn next(&self) -> Result<Hinted<Vec<(Data, Data)>>, Failure> {
        let mut state = self.state.lock().await;
        let is_first = matches!(*state, State::Opening(_));
        let scanner = match &mut *state {
            State::Open(scanner) => scanner.clone(),
            State::Opening(opening) => {
                let opened = opening.as_mut().await;
                *opening = self.source.clone().scanner(self.options.clone()).boxed();
                opened?
            }
        };
        *state = State::Open(scanner.clone());

        // A commit must wait for the read, so that it validates the page.
        let txn = match &self.source {
            Source::Txn(txn) => Some(txn.read().await),
            _ => None,
        };
        let page = match (scanner.write().await?.next_page().await, txn) {
            (Err(_), Some(Err(ended))) => return Err(ended.into()),
            (page, _) => page?.unwrap_or_default(),
        };

        let empty = (is_first && page.is_empty()).then(|| self.options.range.clone());
        Ok(self.source.hint(to_tuples(page), empty).await)
    }
}
