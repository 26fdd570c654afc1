//! The restrictions that services enforce on a caller, in addition to the role check in
//! `methods.rs`.

use tonic::Request;
use types::Code;

use super::{KeyScope, Redact, Role};
use crate::net::acceptor::Caller;

/// The restrictions on a caller that is read-only, limited to a key prefix, or both.
#[derive(Clone, Debug)]
pub struct Limits {
    caller: Caller,
    scope: Option<KeyScope>,
    may_write: bool,
}

impl Limits {
    /// Returns the caller's current limits, or `None` if the caller may write every key.
    pub fn of(caller: &Caller) -> Option<Limits> {
        let scope = caller.scope();
        let may_write = caller.has_role(Role::Write);
        (scope.is_some() || !may_write).then(|| Limits { caller: caller.clone(), scope, may_write })
    }

    /// Returns the limits of the caller that sent `request`.
    pub fn of_request<Q>(request: &Request<Q>) -> Option<Limits> {
        Limits::of(request.extensions().get::<Caller>()?)
    }

    /// Returns the caller's key scope, or `None` if the caller is not limited to a prefix.
    pub fn scope(&self) -> Option<&KeyScope> {
        self.scope.as_ref()
    }

    /// Returns the caller's key scope, or `None` if the caller is read-only or is not limited to a
    /// prefix.
    pub fn writable_scope(&self) -> Option<&KeyScope> {
        self.scope.as_ref().filter(|_| self.may_write)
    }

    /// Removes the keys outside the caller's prefix from `response`.
    pub fn redact(&self, response: &mut impl Redact) {
        if let Some(scope) = &self.scope {
            response.redact(scope);
        }
    }

    /// Logs that the caller may not perform `action`, and returns the error message.
    pub fn reject(&self, action: &str) -> String {
        let name = self.caller.name().unwrap_or_default();
        let permission = match &self.scope {
            Some(scope) if self.may_write => format!("may only write {scope}"),
            Some(scope) => format!("may only read {scope}"),
            None => "is read-only".to_owned(),
        };
        let message = format!(
            "permission denied: {name} {permission} and cannot {action} [{}]",
            Code::RoleMissing
        );
        self.caller.reject(message).message().to_owned()
    }
}

impl PartialEq for Limits {
    fn eq(&self, other: &Limits) -> bool {
        (&self.scope, self.may_write) == (&other.scope, other.may_write)
    }
}
