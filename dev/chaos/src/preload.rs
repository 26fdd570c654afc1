//! Builds the small C libraries that nodes preload to fake a fault. They work with any dynamically
//! linked tinykv binary, and need a C compiler.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};

/// Compiles `code` into the shared library `library`.
pub(crate) fn build(library: &Path, code: &str) -> anyhow::Result<()> {
    let source = library.with_extension("c");
    fs::write(&source, code)?;

    let mut command = Command::new("cc");
    command.args(["-shared", "-fPIC", "-O2", "-o"]).arg(library).arg(&source);
    let output = command.output().context("cannot run the C compiler cc")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot build {}: {stderr}", library.display());
    Ok(())
}
