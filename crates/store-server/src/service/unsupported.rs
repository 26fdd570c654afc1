//! Responses to the BatchCommands commands that this version does not support.
//!
//! Each command is rejected with an error in its own response type. Clients would interpret an
//! empty response as a store failure, and would keep probing the store until they time out.

use proto::{
    kvrpcpb::{FlashbackToVersionResponse, PrepareFlashbackToVersionResponse},
    tikvpb::{
        batch_commands_request::request::Cmd as Command,
        batch_commands_response::response::Cmd as Reply,
    },
};
use types::Code;

use rpc::convert::with_remedy;

/// Builds the response to an unsupported `command`. Returns `None` if the command is unknown.
pub(crate) fn reject(command: &Command) -> Option<Reply> {
    let flashback = || with_remedy("flashback is not supported", Code::Unsupported);
    Some(match command {
        Command::PrepareFlashbackToVersion(_) => {
            let response =
                PrepareFlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::PrepareFlashbackToVersion(response)
        }
        Command::FlashbackToVersion(_) => {
            let response = FlashbackToVersionResponse { error: flashback(), ..Default::default() };
            Reply::FlashbackToVersion(response)
        }
        _ => return None,
    })
}
