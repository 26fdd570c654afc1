//! Compiles the files in `/proto` to Rust without protoc. prost generates the messages, and
//! [`services`] generates the servers and clients.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

mod services;
mod unused;

const ROOT: &str = "../../proto";

/// Large message types that are usually absent. Fields of these types are boxed, so that requests
/// and responses stay small and cheap to move.
const BOXED: [&str; 7] = [
    ".errorpb.Error",
    ".kvrpcpb.ExecDetails",
    ".kvrpcpb.ExecDetailsV2",
    ".kvrpcpb.KeyError",
    ".kvrpcpb.LockInfo",
    ".kvrpcpb.ResourceControlContext",
    ".kvrpcpb.SourceStmt",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    println!("cargo:rerun-if-changed=build");

    let mut files = protox::compile(sources()?, [ROOT])?;
    unused::remove(&mut files);

    let mut config = prost_build::Config::new();
    config
        .bytes(["."])
        .btree_map(["."]) // ordered maps make the encoding deterministic
        .service_generator(Box::<services::Generator>::default());

    // prost's `Debug` is compiled for every message. The standard derive is compiled only where it
    // is used.
    config.skip_debug(["."]).type_attribute(".", "#[derive(Debug)]");

    for file in &mut files.file {
        // Drop detached comments (the section headings of the `.proto` files). prost would add them
        // to the doc comment of the next message.
        for location in file.source_code_info.iter_mut().flat_map(|info| &mut info.location) {
            location.leading_detached_comments.clear();
        }
        for message in &file.message_type {
            for field in &message.field {
                if BOXED.contains(&field.type_name()) && field.label != Some(REPEATED) {
                    config.boxed(format!(
                        ".{}.{}.{}",
                        file.package(),
                        message.name(),
                        field.name()
                    ));
                }
            }
        }
    }
    config.compile_fds(files)?;
    Ok(())
}

/// The value of `Label::LABEL_REPEATED` in descriptor.proto.
const REPEATED: i32 = 3;

/// Returns the sorted paths of the `.proto` files in the subdirectories of `ROOT`.
fn sources() -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut sources = Vec::new();
    for dir in fs::read_dir(ROOT)? {
        let dir = dir?.path();
        if dir.is_dir() {
            for file in fs::read_dir(dir)? {
                sources.push(file?.path());
            }
        }
    }
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    sources.sort();
    Ok(sources)
}
