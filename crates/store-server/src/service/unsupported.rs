//! Responses to BatchCommands commands that clients send but this version does not support.
//!
//! Each command is rejected with an error in its own response type. An empty response would look
//! like a failing store, and clients would keep probing it until they time out.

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
        // This is only a hint about a transaction's status, which the store can determine itself.
        // Acknowledge it.
        Command::BroadcastTxnStatus(_) => {
            Reply::BroadcastTxnStatus(BroadcastTxnStatusResponse::default())
        }
        _ => return None,
    })
}
