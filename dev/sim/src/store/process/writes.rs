//! Passes raw writes through a store's admission control, like the server's request path.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc};

use raftstore::store::{Input, Request, Token};
use store_control::admission::{Rejection, Work};
use types::{RegionError, limits};

use super::{Event, Outcome, ProcessContext, StepResult, StoreProcess, respond};
use crate::store::txn::Ticket;

/// The writes that admission control has decided.
#[derive(Default)]
pub(super) struct Writes {
    /// The decisions since the last poll.
    decided: Rc<RefCell<Vec<Decision>>>,
    /// The tickets of the writes that the store has not responded to.
    pub(super) tickets: BTreeMap<Token, Ticket>,
}

type Decision = (Request, Result<Ticket, Rejection>);

impl StoreProcess {
    pub(super) fn on_write(
        &mut self,
        (request, mut work): (Request, Work),
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        // A follower redirects the client at once.
        if self.views.find(request.region_id).is_none_or(|view| !view.is_leader()) {
            return self.input(Input::Request(request), context);
        }

        work.arrival = context.harness.port.monotonic();
        let admission = Rc::clone(&self.admission);
        let views = Arc::clone(&self.views);
        let decided = Rc::clone(&self.writes.decided);
        let body = async move {
            admission.observe(&mut work);
            let decision = admission.admit_write(&views, work).await;
            decided.borrow_mut().push((request, decision));
        };
        self.futures.spawn(0, Box::pin(body));
        Ok(())
    }

    /// Passes the admitted writes to the store core, and responds to the rejected ones.
    pub(super) fn forward_writes(&mut self, context: &mut ProcessContext<'_>) {
        for (request, decision) in self.writes.decided.take() {
            match decision {
                Ok(ticket) => {
                    self.writes.tickets.insert(request.token, ticket);
                    context.after(0, Event::Store(Box::new(Input::Request(request))).into());
                }
                Err(rejection) => {
                    let reason = format!("{rejection:?}");
                    let retry_after = limits::RETRY_READS_AFTER;
                    let error = RegionError::ServerIsBusy { reason, retry_after };
                    respond(request.token, Outcome::Error(error), context);
                }
            }
        }
    }
}
