//! Servers and clients of the services. What all methods have in common is in `src/serve.rs` and `src/call.rs`, compiled
//! once; a method adds its path, its types and a call, so that a hundred of them cost a build little.

use std::collections::BTreeSet;
use std::fmt::Write;

use prost_build::{Method, Service, ServiceGenerator};

/// Answers with a field, given with its number, that may be as large as a region.
const LARGE: &[(&str, &str)] = &[
    (".coprocessor.Response", "data = 1"),
    (".kvrpcpb.GetResponse", "value = 3"),
    (".kvrpcpb.RawGetResponse", "value = 3"),
];

/// Answers with a repeated field, given with its number, that may have as many bytes.
const MANY: &[(&str, &str)] = &[
    (".kvrpcpb.BatchGetResponse", "pairs: 2"),
    (".kvrpcpb.RawBatchGetResponse", "pairs: 2"),
    (".kvrpcpb.RawBatchScanResponse", "kvs: 2"),
    (".kvrpcpb.RawScanResponse", "kvs: 2"),
    (".kvrpcpb.ScanLockResponse", "locks: 3"),
    (".kvrpcpb.ScanResponse", "pairs: 2"),
];

/// The request that servers get undecoded, as the `Batch` of `src/batch.rs`.
const BATCH: &str = ".tikvpb.BatchCommandsRequest";

/// Writes a module `x_server` and a module `x_client` for each service `X`.
#[derive(Default)]
pub(crate) struct Generator {
    /// Messages whose encoding is written already, by their names on the wire.
    encoded: BTreeSet<String>,
    streamed: BTreeSet<String>,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, out: &mut String) {
        let name = format!("{}.{}", service.package, service.proto_name);
        for method in &service.methods {
            self.encodings(method, out);
        }
        server(&service, &name, out).expect("a string takes everything");
        client(&service, &name, out).expect("a string takes everything");
    }
}

impl Generator {
    fn encodings(&mut self, method: &Method, out: &mut String) {
        // Where one side is a stream, tonic sends the other one's message as well.
        let streaming = method.client_streaming || method.server_streaming;
        let sides = [
            (&method.input_proto_type, &method.input_type),
            (&method.output_proto_type, &method.output_type),
        ];
        for (on_wire, rust) in sides {
            if self.encoded.insert(on_wire.clone()) {
                let large = LARGE.iter().find(|(message, _)| message == on_wire);
                let many = MANY.iter().find(|(message, _)| message == on_wire);
                let field = large.or(many).map_or(String::new(), |(_, field)| format!(", {field}"));
                *out += &format!("crate::wire::message!({rust}{field});\n");
            }
            if streaming && self.streamed.insert(on_wire.clone()) {
                *out += &format!("crate::wire::streamed!({rust});\n");
            }
        }
    }
}

fn server(service: &Service, name: &str, out: &mut String) -> std::fmt::Result {
    let (module, ident) = (snake_case(&service.name), &service.name);
    writeln!(out, "pub mod {module}_server {{")?;
    writeln!(out, "use crate::serve::*;")?;
    writeln!(out, "pub trait {ident}: Send + Sync + 'static {{")?;
    for method in &service.methods {
        let (request, answer) = server_types(method);
        writeln!(
            out,
            "fn {}(&self, _: Request<{request}>) \
             -> impl Future<Output = Result<Response<{answer}>, Status>> + Send {{ unimplemented() }}",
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

/// The function of `src/serve.rs` and `src/call.rs` that carries calls of this method.
fn kind(method: &Method) -> &'static str {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    }
}

/// What a server's method takes and what it returns.
fn server_types(method: &Method) -> (String, String) {
    let request = match &*method.input_proto_type {
        BATCH => "crate::Batch".to_owned(),
        _ => inside(&method.input_type),
    };
    let answer = inside(&method.output_type);
    (
        if method.client_streaming { format!("Streaming<{request}>") } else { request },
        if method.server_streaming { format!("BoxStream<{answer}>") } else { answer },
    )
}

fn client(service: &Service, name: &str, out: &mut String) -> std::fmt::Result {
    let (module, ident) = (snake_case(&service.name), &service.name);
    writeln!(out, "pub mod {module}_client {{")?;
    writeln!(out, "use crate::call::*;")?;
    writeln!(out, "client!({ident}Client);")?;
    writeln!(out, "impl<T: Transport> {ident}Client<T> {{")?;
    for method in &service.methods {
        let (request, answer) = (inside(&method.input_type), inside(&method.output_type));
        let takes = if method.client_streaming {
            format!("IntoStreamingRequest<Message = {request}>")
        } else {
            format!("IntoRequest<{request}>")
        };
        let returns = if method.server_streaming { format!("Streaming<{answer}>") } else { answer };
        writeln!(
            out,
            "pub async fn {}(&mut self, request: impl {takes}) -> Result<Response<{returns}>, Status> \
             {{ self.0.{}(\"/{name}/{}\", request).await }}",
            method.name,
            kind(method),
            method.proto_name,
        )?;
    }
    writeln!(out, "}}\n}}")
}

/// The path of a type, seen from a module inside of the package's.
fn inside(path: &str) -> String {
    format!("super::{path}")
}

/// `TinyKv` as `tiny_kv`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for (at, letter) in name.char_indices() {
        if letter.is_uppercase() && 0 < at {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}
