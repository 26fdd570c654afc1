//! Commands of BatchCommands that clients send and this version does not have: each is refused in its own answer.
//!
//! An answer without content looks like a store that fails, and has clients probe it until their time is over.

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

/// The refusal of `command`; `None`: nobody knows what it is.
pub(crate) fn refuse(command: &Command) -> Option<Reply> {
    let pipelined = || KeyError {
        abort: with_remedy("pipelined transactions are not served", Code::Unsupported),
        ..KeyError::default()
    };
    let flashback = || with_remedy("flashback is not served", Code::Unsupported);
    Some(match command {
        Command::Flush(_) => {
            Reply::Flush(FlushResponse { errors: vec![pipelined()], ..Default::default() })
        }
        Command::BufferBatchGet(_) => {
            let error = Some(Box::new(pipelined()));
            Reply::BufferBatchGet(BufferBatchGetResponse { error, ..Default::default() })
        }
        Command::PrepareFlashbackToVersion(_) => {
            let answer =
                PrepareFlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::PrepareFlashbackToVersion(answer)
        }
        Command::FlashbackToVersion(_) => {
            let answer = FlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::FlashbackToVersion(answer)
        }
        // It tells of a transaction what a store finds out by itself.
        Command::BroadcastTxnStatus(_) => {
            Reply::BroadcastTxnStatus(BroadcastTxnStatusResponse::default())
        }
        _ => return None,
    })
}
