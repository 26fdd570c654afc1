//! What the commands of BatchCommands need: each that of the method that it stands for.

use proto::tikvpb::BatchCommandsRequest;
use tonic::Status;

use super::{Limits, key_scope::command_is_in};
use crate::{methods::needed_by_command, net::acceptor::Caller};

/// What the client of one stream may do.
pub struct StreamRights {
    caller: Caller,
    /// The client's limits when the stream began. If they change, the client has to begin another stream.
    limits: Option<Limits>,
}

impl StreamRights {
    /// Records the caller's limits at the start of a stream.
    pub fn new(caller: Caller) -> StreamRights {
        StreamRights { limits: Limits::of(&caller), caller }
    }

    /// The client's limits. `None` means that it may write every key.
    pub fn limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    /// Refuses a batch unless all of its commands are allowed.
    pub fn check(&self, batch: &BatchCommandsRequest) -> Result<(), Status> {
        let commands = || batch.requests.iter().filter_map(|request| request.cmd.as_ref());
        let role = commands().filter_map(needed_by_command).max();
        role.map_or(Ok(()), |role| self.caller.check(role))?;
        if Limits::of(&self.caller) != self.limits {
            return Err(Status::unavailable("the rights of this certificate have changed"));
        }
        match self.limits().and_then(Limits::space) {
            Some(space) if !commands().all(|command| command_is_in(command, space)) => {
                Err(self.caller.refuse_keys(space))
            }
            _ => Ok(()),
        }
    }
}
