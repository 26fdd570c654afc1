//! The restrictions on a caller that a service must apply beyond the role check of `methods.rs`.

use tonic::Request;
use types::Code;

use super::{Redact, Role, Space};
use crate::net::acceptor::Caller;

/// The restrictions on a caller that is read-only, limited to a key prefix, or both.
#[derive(Clone, Debug)]
pub struct Limits {
    caller: Caller,
    space: Option<Space>,
    may_write: bool,
}

impl Limits {
    /// Returns the caller's current limits, or `None` if it may write every key.
    pub fn of(caller: &Caller) -> Option<Limits> {
        let (space, may_write) = (caller.space(), caller.has_role(Role::Write));
        (space.is_some() || !may_write).then(|| Limits { caller: caller.clone(), space, may_write })
    }

    /// Returns the limits of the caller that sent `request`.
    pub fn of_request<Q>(request: &Request<Q>) -> Option<Limits> {
        Limits::of(request.extensions().get::<Caller>()?)
    }

    /// Returns the caller's key scope, if it has one.
    pub fn space(&self) -> Option<&Space> {
        self.space.as_ref()
    }

    /// Returns the caller's key scope, if it has one and may write to it.
    pub fn writable_space(&self) -> Option<&Space> {
        self.space.as_ref().filter(|_| self.may_write)
    }

    /// Removes the keys outside the caller's prefix from `response`.
    pub fn redact(&self, response: &mut impl Redact) {
        if let Some(space) = &self.space {
            response.redact(space);
        }
    }

    /// Logs that the caller may not perform `action`, and returns the error message.
    pub fn reject(&self, what: &str) -> String {
        let name = self.caller.name().unwrap_or_default();
        let right = match &self.space {
            Some(space) if self.may_write => format!("may only write {space}"),
            Some(space) => format!("may only read {space}"),
            None => "is read-only".to_owned(),
        };
        let why = format!("permission denied: {name} {right} and cannot {what} [{}]", Code::RoleMissing);
        self.caller.refuse(why).message().to_owned()
    }
}

impl PartialEq for Limits {
    fn eq(&self, other: &Limits) -> bool {
        (&self.space, self.may_write) == (&other.space, other.may_write)
    }
}
