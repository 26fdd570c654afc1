//! A connection to a store, which sends requests either as unary RPCs or batched on a
//! `BatchCommands` stream.
//!
//! One task owns the stream. Requests that arrive while it is busy are sent together in the next
//! message, so a thousand concurrent callers cost the store a few messages instead of a thousand
//! RPCs. The stream is opened for the first command, and reopened for the next command after it
//! breaks.
//!
//! Invariant: every command gets a response or an error status. If the stream breaks, all in-flight
//! commands get its status. A connect error means that nothing was sent. After any other error the
//! commands may have been executed.

use std::collections::HashMap;

use proto::{
    kvrpcpb as pb,
    tikvpb::{
        BatchCommandsRequest, BatchCommandsResponse,
        batch_commands_request::{self as request, request::Cmd as RequestCmd},
        batch_commands_response::response::Cmd as ResponseCmd,
        tikv_client::TikvClient,
    },
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};
use types::limits;

/// The gRPC client for unary RPCs.
pub(super) type Unary = TikvClient<Channel>;

/// The maximum total size of the commands in one message, unless a single command is larger. Half
/// of the gRPC message limit is left for framing overhead.
const MESSAGE_BYTES: usize = limits::MESSAGE_BYTES_MAX / 2;

/// The number of in-flight commands at which to start pruning those whose callers have gone away.
const UNDER_WAY_MANY: usize = 1024;

/// A request that can be sent either as a unary RPC or in `BatchCommands`.
pub(super) trait Command: Sized {
    /// The response type.
    type Answer;

    /// Sends the request as a unary RPC.
    fn call(self, store: &mut Unary) -> impl Future<Output = Result<Self::Answer, Status>> + Send;

    /// Wraps the request as a `BatchCommands` command.
    fn pack(self) -> RequestCmd;

    /// Unwraps a `BatchCommands` response. Returns `None` if it belongs to a different command
    /// type.
    fn unpack(reply: ResponseCmd) -> Option<Self::Answer>;
}

macro_rules! commands {
    ($($method:ident: $name:ident($request:ident) => $response:ident;)*) => {$(
        impl Command for pb::$request {
            type Answer = pb::$response;

            async fn call(self, store: &mut Unary) -> Result<pb::$response, Status> {
                Ok(store.$method(self).await?.into_inner())
            }

            fn pack(self) -> RequestCmd {
                RequestCmd::$name(self)
            }

            fn unpack(reply: ResponseCmd) -> Option<pb::$response> {
                match reply {
                    ResponseCmd::$name(response) => Some(response),
                    _ => None,
                }
            }
        }
    )*};
}

commands! {
    raw_get: RawGet(RawGetRequest) => RawGetResponse;
    raw_batch_get: RawBatchGet(RawBatchGetRequest) => RawBatchGetResponse;
    raw_put: RawPut(RawPutRequest) => RawPutResponse;
    raw_batch_put: RawBatchPut(RawBatchPutRequest) => RawBatchPutResponse;
    raw_delete: RawDelete(RawDeleteRequest) => RawDeleteResponse;
    raw_batch_delete: RawBatchDelete(RawBatchDeleteRequest) => RawBatchDeleteResponse;
    raw_delete_range: RawDeleteRange(RawDeleteRangeRequest) => RawDeleteRangeResponse;
    raw_scan: RawScan(RawScanRequest) => RawScanResponse;
    kv_get: Get(GetRequest) => GetResponse;
    kv_batch_get: BatchGet(BatchGetRequest) => BatchGetResponse;
    kv_scan: Scan(ScanRequest) => ScanResponse;
    kv_prewrite: Prewrite(PrewriteRequest) => PrewriteResponse;
    kv_commit: Commit(CommitRequest) => CommitResponse;
    kv_batch_rollback: BatchRollback(BatchRollbackRequest) => BatchRollbackResponse;
    kv_pessimistic_lock: PessimisticLock(PessimisticLockRequest) => PessimisticLockResponse;
    kv_pessimistic_rollback: PessimisticRollback(PessimisticRollbackRequest) => PessimisticRollbackResponse;
    kv_check_txn_status: CheckTxnStatus(CheckTxnStatusRequest) => CheckTxnStatusResponse;
    kv_check_secondary_locks: CheckSecondaryLocks(CheckSecondaryLocksRequest) => CheckSecondaryLocksResponse;
    kv_resolve_lock: ResolveLock(ResolveLockRequest) => ResolveLockResponse;
    kv_txn_heart_beat: TxnHeartBeat(TxnHeartBeatRequest) => TxnHeartBeatResponse;
}

/// A connection to a store. Clones share the underlying channel and stream.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    channel: Channel,
    stream: Option<CommandStream>,
}

impl Connection {
    /// Creates a connection over `channel`. If `batch` is set, commands are batched with at most
    /// that many per message. Must be called on a tokio runtime.
    pub(super) fn new(channel: Channel, batch: Option<usize>) -> Connection {
        let stream = batch.map(|batch| CommandStream::new(channel.clone(), batch.max(1)));
        Connection { channel, stream }
    }

    /// Returns the channel, for calling services other than `Tikv`.
    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns a unary client, for requests that `BatchCommands` does not support.
    pub(super) fn unary(&self) -> Unary {
        // The request already bounds the response size, so lift gRPC's default limit of 4 MiB.
        TikvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Sends a request on the batch stream if there is one, and as a unary RPC otherwise.
    pub(super) async fn send<C: Command>(&self, request: C) -> Result<C::Answer, Status> {
        let Some(stream) = &self.stream else { return request.call(&mut self.unary()).await };
        let reply = stream.send(request.pack()).await?;
        let unknown = || Status::unimplemented("the store does not support this command");
        reply.and_then(C::unpack).ok_or_else(unknown)
    }
}

/// The result of a batched command. An empty response means that the store does not support the
/// command.
type Answered = Result<Option<ResponseCmd>, Status>;

/// A command that is queued for the next message.
#[derive(Debug)]
struct Waiting {
    command: RequestCmd,
    answer: oneshot::Sender<Answered>,
}

/// A handle for submitting commands to a stream. The stream closes when the last clone is dropped.
#[derive(Clone, Debug)]
struct CommandStream {
    queue: mpsc::Sender<Waiting>,
}

impl CommandStream {
    fn new(channel: Channel, batch: usize) -> CommandStream {
        let (queue, waiting) = mpsc::channel(limits::STREAM_COMMANDS_MAX);
        tokio::spawn(serve(channel, batch, waiting));
        CommandStream { queue }
    }

    async fn send(&self, command: RequestCmd) -> Answered {
        let gone = || Status::unavailable("the batch stream task has stopped");
        let (answer, answered) = oneshot::channel();
        self.queue.send(Waiting { command, answer }).await.map_err(|_| gone())?;
        answered.await.map_err(|_| gone())?
    }
}

/// Runs the stream task until all handles are dropped, reopening the stream after errors.
async fn serve(channel: Channel, batch: usize, mut queue: mpsc::Receiver<Waiting>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, batch).await > 0 {
        let mut under_way = UnderWay::default();
        let status = exchange(&channel, batch, &mut queue, &mut waiting, &mut under_way).await;
        let answers = waiting.drain(..).map(|waiting| waiting.answer);
        for answer in answers.chain(under_way.answers.into_values()) {
            // The send fails only if the caller is no longer waiting.
            let _ = answer.send(Err(status.clone()));
        }
    }
}

/// Opens a stream, sends the `waiting` commands, and keeps exchanging messages until the stream
/// breaks or all handles are dropped. Returns the status that ended the stream.
async fn exchange(
    channel: &Channel,
    batch: usize,
    queue: &mut mpsc::Receiver<Waiting>,
    waiting: &mut Vec<Waiting>,
    under_way: &mut UnderWay,
) -> Status {
    let closed = || Status::unavailable("store closed the stream");
    let (outgoing, messages) = mpsc::channel(1);
    // Some servers send the response headers only with their first response, so queue a message
    // before opening the stream.
    if outgoing.try_send(under_way.message(waiting, batch)).is_err() {
        return closed();
    }
    let mut store = TikvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut answers = match store.batch_commands(ReceiverStream::new(messages)).await {
        Ok(answers) => answers.into_inner(),
        Err(status) => return status,
    };
    loop {
        tokio::select! {
            answer = answers.message() => match answer {
                Ok(Some(message)) => under_way.answered(message),
                Ok(None) => return closed(),
                Err(status) => return status,
            },
            room = outgoing.reserve(), if !waiting.is_empty() => match room {
                Ok(room) => room.send(under_way.message(waiting, batch)),
                Err(_) => return answers.message().await.err().unwrap_or_else(closed),
            },
            received = queue.recv_many(waiting, batch), if waiting.is_empty() => {
                if received == 0 {
                    return closed();
                }
            }
        }
    }
}

/// Commands that have been sent and are awaiting a response.
#[derive(Debug, Default)]
struct UnderWay {
    last_id: u64,
    answers: HashMap<u64, oneshot::Sender<Answered>>,
    /// The number of in-flight commands at which abandoned ones are next pruned. Abandoned commands
    /// accumulate only if the store fails to respond to them.
    many: usize,
}

impl UnderWay {
    /// Builds the next message from at most `batch` queued commands, in FIFO order, and records
    /// them as in flight.
    fn message(&mut self, waiting: &mut Vec<Waiting>, batch: usize) -> BatchCommandsRequest {
        if self.answers.len() >= self.many.max(UNDER_WAY_MANY) {
            self.answers.retain(|_, answer| !answer.is_closed());
            self.many = self.answers.len() * 2;
        }
        let mut bytes = 0;
        let fits = |waiting: &&Waiting| {
            bytes += waiting.command.encoded_len();
            bytes <= MESSAGE_BYTES
        };
        let count = waiting.iter().take(batch).take_while(fits).count().max(1);
        let mut message = BatchCommandsRequest::default();
        for Waiting { command, answer } in waiting.drain(..count.min(waiting.len())) {
            self.last_id += 1;
            self.answers.insert(self.last_id, answer);
            message.requests.push(request::Request { cmd: Some(command) });
            message.request_ids.push(self.last_id);
        }
        message
    }

    fn answered(&mut self, message: BatchCommandsResponse) {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            if let Some(answer) = self.answers.remove(&id) {
                // The send fails only if the caller is no longer waiting.
                let _ = answer.send(Ok(response.cmd));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(bytes: usize) -> (Waiting, oneshot::Receiver<Answered>) {
        let value = vec![0; bytes].into();
        let command = pb::RawPutRequest { value, ..pb::RawPutRequest::default() }.pack();
        let (answer, answered) = oneshot::channel();
        (Waiting { command, answer }, answered)
    }

    #[test]
    fn a_message_has_few_commands_and_few_bytes_but_never_none() {
        let sizes = [10, 10, 10, MESSAGE_BYTES - 100, 200, MESSAGE_BYTES * 2, 10];
        let (mut waiting, _answers): (Vec<_>, Vec<_>) = sizes.into_iter().map(put).unzip();
        let mut under_way = UnderWay::default();
        let mut counts = Vec::new();
        while !waiting.is_empty() {
            counts.push(under_way.message(&mut waiting, 2).requests.len());
        }
        assert_eq!(counts, [2, 2, 1, 1, 1]);
    }

    #[test]
    fn answers_find_their_callers_in_any_order_and_late_ones_nobody() {
        let (first, mut first_answer) = put(1);
        let (second, mut second_answer) = put(1);
        let mut under_way = UnderWay::default();
        let ids = under_way.message(&mut vec![first, second], 8).request_ids;
        let reply = |id: u64, found: bool| {
            let answer = pb::RawGetResponse { not_found: !found, ..Default::default() };
            let cmd = Some(ResponseCmd::RawGet(answer));
            let responses = vec![proto::tikvpb::batch_commands_response::Response { cmd }];
            BatchCommandsResponse { responses, request_ids: vec![id], ..Default::default() }
        };
        under_way.answered(reply(ids[1], true));
        under_way.answered(reply(ids[1], false));
        under_way.answered(reply(77, false));
        let answer = second_answer.try_recv().unwrap().unwrap().unwrap();
        assert!(!pb::RawGetRequest::unpack(answer.clone()).unwrap().not_found, "the first response for an id must win");
        assert!(pb::RawPutRequest::unpack(answer).is_none(), "a get response must not unpack as a put response");
        assert!(first_answer.try_recv().is_err());
    }

    #[test]
    fn commands_whose_callers_have_given_up_are_forgotten() {
        let mut under_way = UnderWay::default();
        for _ in 0..UNDER_WAY_MANY * 3 {
            let (waiting, _) = put(1);
            under_way.message(&mut vec![waiting], 1);
        }
        assert!(under_way.answers.len() <= UNDER_WAY_MANY, "{}", under_way.answers.len());
    }
}
