//! A connection to a store, which sends requests either as unary RPCs or batched on a
//! `BatchCommands` stream.
//!
//! One task owns the stream. Requests that arrive while the task is busy are sent together in the
//! next message, so a thousand concurrent callers cost the store a few messages instead of a
//! thousand RPCs. The first command opens the stream. If the stream breaks, the next command
//! reopens it.
//!
//! Invariant: every command gets a response or an error status. If the stream breaks, all in-flight
//! commands fail with the stream's status, and may have been executed. A stopping tinykv store instead
//! responds to every command that it has read, and then ends the stream normally.

use std::collections::HashMap;

use proto::{
    coprocessor, kvrpcpb as pb,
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

use super::{dial, tikv::Server};

/// The gRPC client for unary RPCs.
pub(super) type Unary = TikvClient<Channel>;

/// The maximum total size of the commands in one message. A command that exceeds this size is sent
/// alone. The other half of the gRPC message limit is reserved for framing overhead.
const MESSAGE_BYTES: usize = limits::MESSAGE_BYTES_MAX / 2;

/// The minimum number of in-flight commands that triggers pruning. Pruning drops the commands whose
/// callers are no longer waiting.
const PRUNE_THRESHOLD_MIN: usize = 1024;

/// A request that can be sent either as a unary RPC or in `BatchCommands`.
pub(super) trait Command: Sized {
    /// The response type.
    type Response;

    /// Sends the request as a unary RPC.
    fn call(self, store: &mut Unary)
    -> impl Future<Output = Result<Self::Response, Status>> + Send;

    /// Wraps the request as a `BatchCommands` command.
    fn pack(self) -> RequestCmd;

    /// Unwraps a `BatchCommands` response. Returns `None` if the response belongs to a different
    /// command type.
    fn unpack(reply: ResponseCmd) -> Option<Self::Response>;
}

macro_rules! commands {
    ($($method:ident: $name:ident($request:ident) => $response:ident;)*) => {$(
        impl Command for pb::$request {
            type Response = pb::$response;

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

impl Command for coprocessor::Request {
    type Response = coprocessor::Response;

    async fn call(self, store: &mut Unary) -> Result<coprocessor::Response, Status> {
        Ok(store.coprocessor(self).await?.into_inner())
    }

    fn pack(self) -> RequestCmd {
        RequestCmd::Coprocessor(self)
    }

    fn unpack(reply: ResponseCmd) -> Option<coprocessor::Response> {
        match reply {
            ResponseCmd::Coprocessor(response) => Some(response),
            _ => None,
        }
    }
}

/// A connection to a store. Clones share the underlying channel and stream.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    channel: Channel,
    server: Server,
    stream: Option<CommandStream>,
    /// The size limit of a unary response.
    response_bytes_max: usize,
}

impl Connection {
    /// Creates a connection over `channel`. If `batch` is set, commands are batched, with at most
    /// `batch` commands per message. This function must be called on a tokio runtime.
    pub(super) fn new(channel: Channel, server: Server, batch: Option<usize>) -> Connection {
        let stream = batch.map(|batch| CommandStream::new(channel.clone(), server, batch.max(1)));
        // The request usually bounds the response size, so lift gRPC's default limit of 4 MiB.
        Connection { channel, server, stream, response_bytes_max: usize::MAX }
    }

    /// Returns a connection that sends unary RPCs, and rejects larger responses without reading them.
    pub(super) fn with_response_limit(self, response_bytes_max: usize) -> Connection {
        Connection { stream: None, response_bytes_max, ..self }
    }

    /// Returns the product that the store runs.
    pub(super) fn server(&self) -> Server {
        self.server
    }

    /// Returns the channel, for calling services other than `Tikv`.
    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns a unary client, for requests that `BatchCommands` does not support.
    pub(super) fn unary(&self) -> Unary {
        TikvClient::new(self.channel.clone()).max_decoding_message_size(self.response_bytes_max)
    }

    /// Sends a request on the batch stream, or as a unary RPC if batching is disabled.
    pub(super) async fn send<C: Command>(&self, request: C) -> Result<C::Response, Status> {
        let Some(stream) = &self.stream else { return request.call(&mut self.unary()).await };
        let reply = stream.send(request.pack()).await?;
        let unsupported = || Status::unimplemented("the store does not support this command");
        reply.and_then(C::unpack).ok_or_else(unsupported)
    }
}

/// The result of a batched command. An empty response means that the store does not support the
/// command.
type CommandResult = Result<Option<ResponseCmd>, Status>;

/// A command that is queued for the next message.
#[derive(Debug)]
struct QueuedCommand {
    command: RequestCmd,
    responder: oneshot::Sender<CommandResult>,
}

/// A handle for submitting commands to a stream. The stream closes when the last clone is dropped.
#[derive(Clone, Debug)]
struct CommandStream {
    queue: mpsc::Sender<QueuedCommand>,
}

impl CommandStream {
    fn new(channel: Channel, server: Server, batch: usize) -> CommandStream {
        let (queue, waiting) = mpsc::channel(limits::STREAM_COMMANDS_MAX);
        tokio::spawn(serve(channel, server, batch, waiting));
        CommandStream { queue }
    }

    async fn send(&self, command: RequestCmd) -> CommandResult {
        let stopped = || Status::unavailable("the batch stream task has stopped");
        let (responder, receiver) = oneshot::channel();
        self.queue.send(QueuedCommand { command, responder }).await.map_err(|_| stopped())?;
        receiver.await.map_err(|_| stopped())?
    }
}

/// Runs the stream task until all handles are dropped, reopening the stream after errors.
async fn serve(
    channel: Channel,
    server: Server,
    batch: usize,
    mut queue: mpsc::Receiver<QueuedCommand>,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, batch).await > 0 {
        let mut in_flight = InFlight::default();
        let status = match exchange(&channel, batch, &mut queue, &mut waiting, &mut in_flight).await
        {
            Ok(()) if server == Server::Tinykv => dial::unread(dial::reason(&closed())),
            Ok(()) => closed(),
            Err(status) => status,
        };

        // A send fails only if the caller is no longer waiting.
        for responder in in_flight.responders.into_values() {
            let _ = responder.send(Err(status.clone()));
        }
        for QueuedCommand { responder, .. } in waiting.drain(..) {
            let _ = responder.send(Err(dial::unread(dial::reason(&status))));
        }
    }
}

fn closed() -> Status {
    Status::unavailable("store closed the stream")
}

/// Opens a stream, sends the `waiting` commands, and keeps exchanging messages until the stream
/// breaks or all handles are dropped. Returns `Ok` if the store has ended the stream normally.
async fn exchange(
    channel: &Channel,
    batch: usize,
    queue: &mut mpsc::Receiver<QueuedCommand>,
    waiting: &mut Vec<QueuedCommand>,
    in_flight: &mut InFlight,
) -> Result<(), Status> {
    let (outgoing, messages) = mpsc::channel(1);

    // Some servers send the response headers only with their first response. Queue a message before
    // opening the stream, or the call below would wait for the headers forever.
    if outgoing.try_send(in_flight.message(waiting, batch)).is_err() {
        return Err(closed());
    }
    let mut store = TikvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses = store.batch_commands(ReceiverStream::new(messages)).await?.into_inner();

    // A stopping store stops reading before it has sent its last response.
    let mut is_read = true;
    loop {
        tokio::select! {
            response = responses.message() => match response? {
                Some(message) => in_flight.on_response(message),
                // A reset stream can also end without an error, but it has no trailers.
                None => return responses.trailers().await?.map(drop).ok_or_else(closed),
            },
            permit = outgoing.reserve(), if is_read && !waiting.is_empty() => match permit {
                Ok(permit) => permit.send(in_flight.message(waiting, batch)),
                Err(_) => is_read = false,
            },
            received = queue.recv_many(waiting, batch), if waiting.is_empty() => {
                if received == 0 {
                    return Err(closed());
                }
            }
        }
    }
}

/// Commands that have been sent and are awaiting a response.
#[derive(Debug, Default)]
struct InFlight {
    last_id: u64,
    responders: HashMap<u64, oneshot::Sender<CommandResult>>,
    /// The number of in-flight commands that triggers the next pruning of abandoned commands.
    /// Abandoned commands accumulate only if the store fails to respond to them.
    prune_threshold: usize,
}

impl InFlight {
    /// Builds the next message from at most `batch` queued commands, in FIFO order, and records
    /// them as in flight.
    fn message(&mut self, waiting: &mut Vec<QueuedCommand>, batch: usize) -> BatchCommandsRequest {
        // Forget the requests whose callers have stopped waiting.
        if self.responders.len() >= self.prune_threshold.max(PRUNE_THRESHOLD_MIN) {
            self.responders.retain(|_, responder| !responder.is_closed());
            self.prune_threshold = self.responders.len() * 2;
        }

        // Take the commands that fit, but at least one.
        let mut bytes = 0;
        let fits = |waiting: &&QueuedCommand| {
            bytes += waiting.command.encoded_len();
            bytes <= MESSAGE_BYTES
        };
        let count = waiting.iter().take(batch).take_while(fits).count().max(1);

        let mut message = BatchCommandsRequest::default();
        for QueuedCommand { command, responder } in waiting.drain(..count.min(waiting.len())) {
            self.last_id += 1;
            self.responders.insert(self.last_id, responder);
            message.requests.push(request::Request { cmd: Some(command) });
            message.request_ids.push(self.last_id);
        }
        message
    }

    fn on_response(&mut self, message: BatchCommandsResponse) {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            if let Some(responder) = self.responders.remove(&id) {
                // The send fails only if the caller is no longer waiting.
                let _ = responder.send(Ok(response.cmd));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(bytes: usize) -> (QueuedCommand, oneshot::Receiver<CommandResult>) {
        let value = vec![0; bytes].into();
        let command = pb::RawPutRequest { value, ..pb::RawPutRequest::default() }.pack();
        let (responder, receiver) = oneshot::channel();
        (QueuedCommand { command, responder }, receiver)
    }

    #[test]
    fn messages_respect_count_and_size_limits() {
        let sizes = [10, 10, 10, MESSAGE_BYTES - 100, 200, MESSAGE_BYTES * 2, 10];
        let (mut waiting, _receivers): (Vec<_>, Vec<_>) = sizes.into_iter().map(put).unzip();
        let mut in_flight = InFlight::default();
        let mut counts = Vec::new();
        while !waiting.is_empty() {
            counts.push(in_flight.message(&mut waiting, 2).requests.len());
        }
        assert_eq!(counts, [2, 2, 1, 1, 1]);
    }

    #[test]
    fn responses_are_matched_by_request_id() {
        let (first, mut first_rx) = put(1);
        let (second, mut second_rx) = put(1);
        let mut in_flight = InFlight::default();
        let ids = in_flight.message(&mut vec![first, second], 8).request_ids;
        let reply = |id: u64, found: bool| {
            let response = pb::RawGetResponse { not_found: !found, ..Default::default() };
            let cmd = Some(ResponseCmd::RawGet(response));
            let responses = vec![proto::tikvpb::batch_commands_response::Response { cmd }];
            BatchCommandsResponse { responses, request_ids: vec![id], ..Default::default() }
        };

        in_flight.on_response(reply(ids[1], true));
        in_flight.on_response(reply(ids[1], false));
        in_flight.on_response(reply(77, false));

        let response = second_rx.try_recv().unwrap().unwrap().unwrap();
        assert!(
            !pb::RawGetRequest::unpack(response.clone()).unwrap().not_found,
            "the first response for an id must win"
        );
        assert!(
            pb::RawPutRequest::unpack(response).is_none(),
            "a get response must not unpack as a put response"
        );
        assert!(first_rx.try_recv().is_err());
    }

    #[test]
    fn abandoned_commands_are_pruned() {
        let mut in_flight = InFlight::default();
        for _ in 0..PRUNE_THRESHOLD_MIN * 3 {
            let (waiting, _) = put(1);
            in_flight.message(&mut vec![waiting], 1);
        }
        assert!(
            in_flight.responders.len() <= PRUNE_THRESHOLD_MIN,
            "{}",
            in_flight.responders.len()
        );
    }
}
