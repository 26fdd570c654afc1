//! The sender of an etcd call, and the checks that depend on the content of the call.
//!
//! A caller's key prefix applies to etcd keys as they are, in every API mode. Every caller may read
//! the safe point keys, because client-go cannot work without them. Only `admin` may write the
//! keys of resource groups.

use rpc::{
    auth::Role,
    net::acceptor::{Caller, set_sender_header},
};
use scheduler::etcd::{Keys, SafePointKey, Tenant, Txn};
use tonic::{Request, Status, metadata::MetadataMap};

use crate::service::resource_groups;

/// The header that marks a call from another member. Such a call is not forwarded again.
const FORWARDED: &str = "tinykv-etcd-forwarded";

/// The header that etcd's client sets for `WithRequireLeader`.
const REQUIRE_LEADER: &str = "hasleader";

/// The original sender of a call. Each check uses the current roles file, so a revocation also
/// applies to open streams.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    caller: Option<Caller>,
    pub(super) is_forwarded: bool,
    pub(super) requires_leader: bool,
}

impl Sender {
    /// Splits a request into its sender and its message.
    pub(crate) fn of<Q>(request: Request<Q>) -> (Sender, Q) {
        let (metadata, mut extensions, message) = request.into_parts();
        let sender = Sender {
            caller: extensions.remove(),
            is_forwarded: metadata.contains_key(FORWARDED),
            requires_leader: metadata.get(REQUIRE_LEADER).is_some_and(|value| value == "true"),
        };
        (sender, message)
    }

    /// Returns the request that forwards `message` in this sender's name.
    pub(super) fn forward<Q>(&self, message: Q) -> Request<Q> {
        let mut request = http::Request::new(());
        if let Some(caller) = &self.caller {
            request.extensions_mut().insert(caller.clone());
        }
        set_sender_header(&mut request);
        request.headers_mut().insert(FORWARDED, http::HeaderValue::from_static("1"));
        let metadata = MetadataMap::from_headers(request.into_parts().0.headers);
        Request::from_parts(metadata, http::Extensions::new(), message)
    }

    pub(super) fn tenant(&self) -> Tenant<'_> {
        self.caller.as_ref().filter(|caller| caller.scope().is_some())?.name()
    }

    pub(crate) fn check_role(&self, role: Role) -> Result<(), Status> {
        self.caller.as_ref().map_or(Ok(()), |caller| caller.check(role))
    }

    /// Checks both branches of a transaction, so that the result does not depend on the data.
    pub(super) fn check_txn(&self, txn: &Txn) -> Result<(), Status> {
        let writes = txn.writes();
        if !writes.is_empty() {
            self.check_role(Role::Write)?;
        }
        let root = resource_groups::ROOT.as_bytes();
        if writes.iter().any(|keys| keys.start.starts_with(root) || keys.contains(root)) {
            self.check_role(Role::Admin)?;
        }

        let reads =
            txn.reads().into_iter().filter(|keys| SafePointKey::selected_by(keys).is_none());
        for keys in reads.chain(&writes) {
            self.check_keys(keys)?;
        }
        Ok(())
    }

    pub(crate) fn check_keys(&self, keys: &Keys) -> Result<(), Status> {
        let Some(caller) = &self.caller else { return Ok(()) };
        let Some(scope) = caller.scope().map(|scope| scope.for_user_keys()) else { return Ok(()) };
        let is_in_scope = match &keys.end[..] {
            [] => scope.contains(&keys.start),
            [0] => false,
            end => scope.contains_range(&keys.start, end),
        };
        if is_in_scope { Ok(()) } else { Err(caller.reject_out_of_scope(&scope)) }
    }

    /// Drops the keys that are outside the sender's prefix.
    pub(super) fn retain_visible(&self, keys: &mut Vec<types::Bytes>) {
        if let Some(scope) = self.caller.as_ref().and_then(Caller::scope) {
            let scope = scope.for_user_keys();
            keys.retain(|key| scope.contains(key));
        }
    }
}
