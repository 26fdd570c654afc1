//! What the commands of BatchCommands need: each that of the method that it stands for.

use proto::tikvpb::{BatchCommandsRequest, batch_commands_request::request::Cmd as Command};
use tonic::Status;

use super::{Limits, Role, key_scope::command_is_in};
use crate::{methods::needed, net::acceptor::Caller};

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

/// The role that a command needs. `None`: it does nothing here.
fn needed_by_command(command: &Command) -> Option<Role> {
    let method = match command {
        Command::Get(_) => "KvGet",
        Command::Scan(_) => "KvScan",
        Command::Prewrite(_) => "KvPrewrite",
        Command::Commit(_) => "KvCommit",
        Command::Cleanup(_) => "KvCleanup",
        Command::BatchGet(_) => "KvBatchGet",
        Command::BatchRollback(_) => "KvBatchRollback",
        Command::ScanLock(_) => "KvScanLock",
        Command::ResolveLock(_) => "KvResolveLock",
        Command::DeleteRange(_) => "KvDeleteRange",
        Command::RawGet(_) => "RawGet",
        Command::RawBatchGet(_) => "RawBatchGet",
        Command::RawPut(_) => "RawPut",
        Command::RawBatchPut(_) => "RawBatchPut",
        Command::RawDelete(_) => "RawDelete",
        Command::RawBatchDelete(_) => "RawBatchDelete",
        Command::RawScan(_) => "RawScan",
        Command::RawDeleteRange(_) => "RawDeleteRange",
        Command::RawBatchScan(_) => "RawBatchScan",
        Command::Coprocessor(_) => "Coprocessor",
        Command::PessimisticLock(_) => "KvPessimisticLock",
        Command::PessimisticRollback(_) => "KVPessimisticRollback",
        Command::CheckTxnStatus(_) => "KvCheckTxnStatus",
        Command::TxnHeartBeat(_) => "KvTxnHeartBeat",
        Command::CheckSecondaryLocks(_) => "KvCheckSecondaryLocks",
        Command::RawCoprocessor(_) => "RawCoprocessor",
        // These are refused in their own answers: what is beside them in a batch has to go on.
        Command::BufferBatchGet(_) | Command::BroadcastTxnStatus(_) => return Some(Role::Read),
        Command::Flush(_) | Command::Import(_) => return Some(Role::Write),
        Command::Gc(_) | Command::PrepareFlashbackToVersion(_) | Command::FlashbackToVersion(_) => {
            return Some(Role::Admin);
        }
        Command::Empty(_) | Command::GetHealthFeedback(_) => return None,
    };
    Some(needed("tikvpb.Tikv", method).unwrap_or(Role::Peer))
}
