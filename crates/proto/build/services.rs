//! Generates the gRPC servers and clients. The logic shared by all methods is in `src/serve.rs` and
//! `src/call.rs` and is compiled once. Each method adds only its path, its types and one call,
//! which keeps the build fast with about a hundred methods.

use std::collections::BTreeSet;
use std::fmt::Write;

use prost_build::{Method, Service, ServiceGenerator};

/// Response types with a bytes field that can be as large as a region. Each entry gives the message
/// name, then the field's name and number in the syntax of `wire::message!`.
const LARGE_BYTES_FIELDS: &[(&str, &str)] = &[
    (".coprocessor.Response", "data = 1"),
    (".kvrpcpb.GetResponse", "value = 3"),
    (".kvrpcpb.RawGetResponse", "value = 3"),
];

/// Response types with a repeated field that can be as large as a region. Each entry gives the
/// message name, then the field's name and number in the syntax of `wire::message!`.
const LARGE_REPEATED_FIELDS: &[(&str, &str)] = &[
    (".etcdserverpb.WatchResponse", "events: 11"),
    (".kvrpcpb.BatchGetResponse", "pairs: 2"),
    (".kvrpcpb.RawBatchGetResponse", "pairs: 2"),
    (".kvrpcpb.RawBatchScanResponse", "kvs: 2"),
    (".kvrpcpb.RawScanResponse", "kvs: 2"),
    (".kvrpcpb.ScanLockResponse", "locks: 3"),
    (".kvrpcpb.ScanResponse", "pairs: 2"),
];

/// The request type that servers receive undecoded, as the `Batch` type from `src/batch.rs`.
const BATCH: &str = ".tikvpb.BatchCommandsRequest";

/// Generates the modules `x_server` and `x_client` for each service `X`.
#[derive(Default)]
pub(crate) struct Generator {
    /// The protobuf names of the messages whose `Wire` implementation was already generated.
    encoded: BTreeSet<String>,
    streamed: BTreeSet<String>,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, out: &mut String) {
        let name = format!("{}.{}", service.package, service.proto_name);
        for method in &service.methods {
            self.generate_encodings(method, out);
        }
        server(&service, &name, out).expect("writing to a String cannot fail");
        client(&service, &name, out).expect("writing to a String cannot fail");
    }
}

impl Generator {
    fn generate_encodings(&mut self, method: &Method, out: &mut String) {
        // If either direction is a stream, tonic's codec handles the messages in both directions.
        let streaming = method.client_streaming || method.server_streaming;
        let sides = [
            (&method.input_proto_type, &method.input_type),
            (&method.output_proto_type, &method.output_type),
        ];

        for (proto_name, rust_type) in sides {
            if self.encoded.insert(proto_name.clone()) {
                let large = LARGE_BYTES_FIELDS.iter().find(|(message, _)| message == proto_name);
                let repeated =
                    LARGE_REPEATED_FIELDS.iter().find(|(message, _)| message == proto_name);
                let field =
                    large.or(repeated).map_or(String::new(), |(_, field)| format!(", {field}"));
                *out += &format!("crate::wire::message!({rust_type}{field});\n");
            }

            if streaming && self.streamed.insert(proto_name.clone()) {
                *out += &format!("crate::wire::streamed!({rust_type});\n");
            }
        }
    }
}

fn server(service: &Service, name: &str, out: &mut String) -> std::fmt::Result {
    let module = snake_case(&service.name);
    let ident = &service.name;
    writeln!(out, "pub mod {module}_server {{")?;
    writeln!(out, "use crate::serve::*;")?;

    writeln!(out, "pub trait {ident}: Send + Sync + 'static {{")?;
    for method in &service.methods {
        let (request, response) = server_types(method);
        writeln!(
            out,
            "fn {}(&self, _: Request<{request}>) -> impl Future<Output = \
             Result<Response<{response}>, Status>> + Send {{ unimplemented() }}",
            method.name,
        )?;
    }
    writeln!(out, "}}")?;

    writeln!(out, "server!({ident}Server, {ident}, \"{name}\", {{")?;
    for method in &service.methods {
        writeln!(out, "\"/{name}/{}\" => {} {},", method.proto_name, kind(method), method.name)?;
    }
    writeln!(out, "}});\n}}")
}

/// Returns the name of the function in `src/serve.rs` and `src/call.rs` that handles this kind of
/// method.
fn kind(method: &Method) -> &'static str {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    }
}

/// Returns the request and response types of a server method.
fn server_types(method: &Method) -> (String, String) {
    let request = match &*method.input_proto_type {
        BATCH => "crate::Batch".to_owned(),
        _ => from_submodule(&method.input_type),
    };
    let response = from_submodule(&method.output_type);
    (
        if method.client_streaming { format!("Streaming<{request}>") } else { request },
        if method.server_streaming { format!("BoxStream<{response}>") } else { response },
    )
}

fn client(service: &Service, name: &str, out: &mut String) -> std::fmt::Result {
    let module = snake_case(&service.name);
    let ident = &service.name;
    writeln!(out, "pub mod {module}_client {{")?;
    writeln!(out, "use crate::call::*;")?;
    writeln!(out, "client!({ident}Client);")?;

    writeln!(out, "impl<T: Transport> {ident}Client<T> {{")?;
    for method in &service.methods {
        let request = from_submodule(&method.input_type);
        let response = from_submodule(&method.output_type);
        let request_bound = if method.client_streaming {
            format!("IntoStreamingRequest<Message = {request}>")
        } else {
            format!("IntoRequest<{request}>")
        };
        let returns =
            if method.server_streaming { format!("Streaming<{response}>") } else { response };

        writeln!(
            out,
            "pub fn {}(&mut self, request: impl {request_bound}) -> impl Future<Output = \
             Result<Response<{returns}>, Status>> {{ self.0.{}(\"/{name}/{}\", request) }}",
            method.name,
            kind(method),
            method.proto_name,
        )?;
    }
    writeln!(out, "}}\n}}")
}

/// Adjusts a type path for use in a submodule of the package's module.
fn from_submodule(path: &str) -> String {
    format!("super::{path}")
}

/// Converts a name such as `TinyKv` to `tiny_kv`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for (at, letter) in name.char_indices() {
        if letter.is_uppercase() && at > 0 {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}
