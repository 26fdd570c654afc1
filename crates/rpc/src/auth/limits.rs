//! The restrictions on a caller that a service must apply beyond the role check of `methods.rs`.

use tonic::Request;
use types::Code;

use super::{Redact, Role, Space};
use crate::net::acceptor::Caller;

/// A caller that may only read, is limited to a prefix, or both.
#[derive(Clone, Debug)]
pub struct Limits {
    caller: Caller,
    space: Option<Space>,
    may_write: bool,
}

impl Limits {
    /// The caller's current limits. `None` means that it may write every key.
    pub fn of(caller: &Caller) -> Option<Limits> {
        let (space, may_write) = (caller.space(), caller.has_role(Role::Write));
        (space.is_some() || !may_write).then(|| Limits { caller: caller.clone(), space, may_write })
    }

    /// The limits of the caller that sent `request`.
    pub fn of_request<Q>(request: &Request<Q>) -> Option<Limits> {
        Limits::of(request.extensions().get::<Caller>()?)
    }

    /// The caller's prefix, if it has one.
    pub fn space(&self) -> Option<&Space> {
        self.space.as_ref()
    }

    /// The caller's prefix, if it has one and may write below it.
    pub fn writable_space(&self) -> Option<&Space> {
        self.space.as_ref().filter(|_| self.may_write)
    }

    /// Removes the keys outside the caller's prefix from `response`.
    pub fn redact(&self, response: &mut impl Redact) {
        if let Some(space) = &self.space {
            response.redact(space);
        }
    }

    /// Logs that the caller may not do `what`, and returns the error text.
    pub fn reject(&self, what: &str) -> String {
        let name = self.caller.name().unwrap_or_default();
        let right = match &self.space {
            Some(space) if self.may_write => format!("may write only {space}"),
            Some(space) => format!("may only read {space}"),
            None => "has the role read".to_owned(),
        };
        let why = format!("{name} {right}, and cannot {what} [{}]", Code::RoleMissing);
        self.caller.refuse(why).message().to_owned()
    }
}

impl PartialEq for Limits {
    fn eq(&self, other: &Limits) -> bool {
        (&self.space, self.may_write) == (&other.space, other.may_write)
    }
}
