//! A no-op echo server, which measures the cost of gRPC alone on this machine.
//!
//! The server uses the same stack as a store (tonic, multi-threaded tokio, and the same service,
//! messages and flow-control windows) but does no work. RawGet and KvGet return one fixed value,
//! RawPut returns an empty response, and RawScan repeats one fixed pair up to the limit.
//! BatchCommands handles each command the same way and responds in request order. The echo server's
//! cost per request is thus a lower bound for a store's cost.
//!
//! The server runs in its own process so that its CPU time can be measured separately. The
//! benchmark starts `tinykv bench echo-server` and reads the address from the first line of output.

use std::{io::Write, net::SocketAddr};

use bytes::Bytes;
use futures_util::StreamExt;
use proto::{
    kvrpcpb::{
        GetRequest, GetResponse, KvPair, RawGetRequest, RawGetResponse, RawPutRequest,
        RawPutResponse, RawScanRequest, RawScanResponse,
    },
    tikvpb::{
        BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse,
        batch_commands_request as request, batch_commands_response as response,
        tikv_server::{Tikv, TikvServer},
    },
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream, transport::Server};
use types::limits;

use super::{
    args::EchoServerArgs,
    keys::{Dataset, Values},
};
use crate::error::Error;

/// The maximum number of pairs in a scan response.
const SCAN_PAIRS_MAX: u32 = 10_000;

/// A TiKV service that responds to every read with the same fixed value.
#[derive(Clone, Debug)]
pub(crate) struct Echo {
    pair: KvPair,
}

impl Echo {
    /// Creates a service that returns a valid `value_bytes`-byte value for the dataset's key 0.
    pub(crate) fn new(value_bytes: usize) -> Echo {
        let dataset = Dataset::new(b"", 1, value_bytes);
        let mut rng = fastrand::Rng::with_seed(0);
        let key = dataset.key(0);
        let value = Values::new(value_bytes, &mut rng).build(&key, &mut rng);
        // Copy into separate buffers. A slice would keep its whole arena chunk alive.
        let key = Bytes::copy_from_slice(&key);
        let value = Bytes::copy_from_slice(&value);
        Echo { pair: KvPair { key, value, ..Default::default() } }
    }

    fn get(&self) -> RawGetResponse {
        RawGetResponse { value: self.pair.value.clone(), ..Default::default() }
    }

    fn read(&self) -> GetResponse {
        GetResponse { value: self.pair.value.clone(), ..Default::default() }
    }

    fn scan(&self, limit: u32) -> RawScanResponse {
        RawScanResponse {
            region_error: None,
            kvs: vec![self.pair.clone(); limit.min(SCAN_PAIRS_MAX) as usize],
        }
    }

    fn respond(&self, request: request::Request) -> response::Response {
        use request::request::Cmd as RequestCmd;
        use response::response::Cmd;
        let cmd = match request.cmd {
            Some(RequestCmd::RawGet(_)) => Cmd::RawGet(self.get()),
            Some(RequestCmd::Get(_)) => Cmd::Get(self.read()),
            Some(RequestCmd::RawPut(_)) => Cmd::RawPut(RawPutResponse::default()),
            Some(RequestCmd::RawScan(scan)) => Cmd::RawScan(self.scan(scan.limit)),
            _ => Cmd::Empty(BatchCommandsEmptyResponse::default()),
        };
        response::Response { cmd: Some(cmd) }
    }

    fn respond_to_batch(&self, message: BatchCommandsRequest) -> BatchCommandsResponse {
        BatchCommandsResponse {
            responses: message.requests.into_iter().map(|request| self.respond(request)).collect(),
            request_ids: message.request_ids,
            ..Default::default()
        }
    }
}

impl Tikv for Echo {
    async fn raw_get(&self, _: Request<RawGetRequest>) -> Result<Response<RawGetResponse>, Status> {
        Ok(Response::new(self.get()))
    }

    async fn kv_get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Ok(Response::new(self.read()))
    }

    async fn raw_put(&self, _: Request<RawPutRequest>) -> Result<Response<RawPutResponse>, Status> {
        Ok(Response::new(RawPutResponse::default()))
    }

    async fn raw_scan(
        &self,
        request: Request<RawScanRequest>,
    ) -> Result<Response<RawScanResponse>, Status> {
        Ok(Response::new(self.scan(request.get_ref().limit)))
    }

    async fn batch_commands(
        &self,
        request: Request<Streaming<proto::Batch>>,
    ) -> Result<Response<BoxStream<BatchCommandsResponse>>, Status> {
        let echo = self.clone();
        let responses =
            request.into_inner().map(move |message| Ok(echo.respond_to_batch(message?.decode()?)));
        Ok(Response::new(Box::pin(responses)))
    }
}

/// Serves requests until the listener fails.
pub(crate) async fn serve(
    listener: TcpListener,
    echo: Echo,
) -> Result<(), tonic::transport::Error> {
    let connections = TcpListenerStream::new(listener).map(|connection| {
        connection.and_then(|connection| connection.set_nodelay(true).map(|()| connection))
    });
    Server::builder()
        .initial_stream_window_size(limits::GRPC_WINDOW_BYTES)
        .initial_connection_window_size(limits::GRPC_WINDOW_BYTES)
        .add_service(TikvServer::new(echo).max_decoding_message_size(limits::MESSAGE_BYTES_MAX))
        .serve_with_incoming(connections)
        .await
}

/// Runs the echo server in this process. Prints the listen address, then serves until the process
/// is killed or, with `--until-stdin-ends`, until standard input is closed.
///
/// # Errors
/// Returns `Listen` if the address cannot be bound.
pub(crate) fn run(args: &EchoServerArgs) -> Result<(), Error> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(workers) = args.workers {
        builder.worker_threads(workers);
    }
    let os_error = |source| Error::Os { what: "start the echo server", source };
    let runtime = builder.enable_all().build().map_err(os_error)?;

    let result = runtime.block_on(async {
        let listen = |source| Error::Listen { address: args.listen.to_string(), source };
        let listener = TcpListener::bind(args.listen).await.map_err(listen)?;
        let address: SocketAddr = listener.local_addr().map_err(listen)?;
        let mut stdout = std::io::stdout();
        writeln!(stdout, "{address}").and_then(|()| stdout.flush()).map_err(os_error)?;

        let serve = tokio::spawn(serve(listener, Echo::new(args.value_size)));
        if args.until_stdin_ends {
            // The pipe closes when the parent process exits, even if it crashes.
            let end = tokio::task::spawn_blocking(|| {
                std::io::copy(&mut std::io::stdin(), &mut std::io::sink())
            });
            tokio::select! {
                _ = end => {}
                _ = serve => {}
            }
        } else {
            let _ = serve.await;
        }
        Ok(())
    });

    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_value_verifies_for_every_key() {
        let echo = Echo::new(256);
        let dataset = Dataset::new(b"", 10, 256).with_fixed_value();
        assert_eq!(echo.get().value.len(), 256);
        dataset.verify(&dataset.key(7), &echo.get().value).unwrap();
        let scan = echo.scan(3);
        assert_eq!(scan.kvs.len(), 3);
        dataset.verify(&scan.kvs[2].key, &scan.kvs[2].value).unwrap();
    }

    #[test]
    fn batch_responses_match_request_ids() {
        let commands = [
            Some(request::request::Cmd::RawGet(RawGetRequest::default())),
            Some(request::request::Cmd::RawPut(RawPutRequest::default())),
            Some(request::request::Cmd::Get(GetRequest::default())),
            None,
        ];
        let message = BatchCommandsRequest {
            requests: commands.into_iter().map(|cmd| request::Request { cmd }).collect(),
            request_ids: vec![7, 9, 5, 8],
            client_send_time_ns: 0,
        };

        let responses = Echo::new(16).respond_to_batch(message);
        assert_eq!(responses.request_ids, [7, 9, 5, 8]);
        let [get, put, read, unknown] = &responses.responses[..] else { panic!("{responses:?}") };
        assert!(matches!(get.cmd, Some(response::response::Cmd::RawGet(_))));
        assert!(matches!(put.cmd, Some(response::response::Cmd::RawPut(_))));
        assert!(matches!(read.cmd, Some(response::response::Cmd::Get(_))));
        assert!(matches!(unknown.cmd, Some(response::response::Cmd::Empty(_))));
    }
}
