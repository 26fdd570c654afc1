//! Authorization for BatchCommands streams. Each command requires the same role as its unary RPC.

use proto::tikvpb::BatchCommandsRequest;
use tonic::Status;

use super::{Limits, key_scope::command_is_in};
use crate::{methods::role_for_command, net::acceptor::Caller};

/// Authorizes the batches of one BatchCommands stream.
pub struct StreamAuthorizer {
    caller: Caller,
    /// The client's limits at the time the stream was opened. If the limits change, the client must
    /// open a new stream.
    limits: Option<Limits>,
}

impl StreamAuthorizer {
    /// Records the caller's limits at the start of a stream.
    pub fn new(caller: Caller) -> StreamAuthorizer {
        StreamAuthorizer { limits: Limits::of(&caller), caller }
    }

    /// Returns the client's limits, or `None` if the client may write every key.
    pub fn limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    /// Rejects a batch unless the client may run every command in it.
    pub fn check(&self, batch: &BatchCommandsRequest) -> Result<(), Status> {
        let commands = || batch.requests.iter().filter_map(|request| request.cmd.as_ref());
        let role = commands().filter_map(role_for_command).max();
        role.map_or(Ok(()), |role| self.caller.check(role))?;
        if Limits::of(&self.caller) != self.limits {
            return Err(Status::unavailable(
                "the permissions of the client certificate have changed: reopen the stream",
            ));
        }
        match self.limits().and_then(Limits::scope) {
            Some(scope) if !commands().all(|command| command_is_in(command, scope)) => {
                Err(self.caller.reject_out_of_scope(scope))
            }
            _ => Ok(()),
        }
    }
}
