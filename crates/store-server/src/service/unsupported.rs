//! Responses to the BatchCommands commands that this version does not support.
//!
//! Each command is rejected with an error in its own response type. Clients would interpret an
//! empty response as a store failure, and would keep probing the store until they time out.

use proto::{
    kvrpcpb::{
        BroadcastTxnStatusResponse, BufferBatchGetResponse, FlashbackToVersionResponse,
        FlushResponse, KeyError, PrepareFlashbackToVersionResponse,
    },
    tikvpb::{
        batch_commands_request::request::Cmd as Command,
        batch_commands_response::response::Cmd as Reply,
    },
};
use types::Code;

use rpc::convert::with_remedy;

/// Builds the response to an unsupported `command`. Returns `None` if the command is unknown.
pub(crate) fn reject(command: &Command) -> Option<Reply> {
    let pipelined = || KeyError {
        abort: with_remedy("pipelined transactions are not supported", Code::Unsupported),
        ..KeyError::default()
    };
    let flashback = || with_remedy("flashback is not supported", Code::Unsupported);
    Some(match command {
        Command::Flush(_) => {
            Reply::Flush(FlushResponse { errors: vec![pipelined()], ..Default::default() })
        }
        Command::BufferBatchGet(_) => {
            let error = Some(Box::new(pipelined()));
            Reply::BufferBatchGet(BufferBatchGetResponse { error, ..Default::default() })
        }
        Command::PrepareFlashbackToVersion(_) => {
            let response =
                PrepareFlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::PrepareFlashbackToVersion(response)
        }
        Command::FlashbackToVersion(_) => {
            let response = FlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::FlashbackToVersion(response)
        }
        // Acknowledge and ignore this command. It is only a hint about a transaction's status, and
        // the store does not need the hint.
        Command::BroadcastTxnStatus(_) => {
            Reply::BroadcastTxnStatus(BroadcastTxnStatusResponse::default())
        }
        _ => return None,
    })
}
