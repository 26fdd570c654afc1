//! Builds and runs the Rust programs in `examples/` as a user would: in a project outside the
//! repository, which depends on `tinykv` by its git URL.
//!
//! Cargo fetches the last commit, and resolves all other dependencies without our lock file.

use std::{fs, path::Path};

use anyhow::Context;

use crate::{
    programs::BUILD_TIMEOUT,
    run::{Executed, cache, capture, cargo, stream, with_timeout},
};

/// Runs every example, and returns their number.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let commit =
        capture(with_timeout(BUILD_TIMEOUT, "git").current_dir(root).args(["rev-parse", "HEAD"]))?;
    let url = format!("file://{}", root.canonicalize()?.display());
    let commit = commit.trim();
    let project = cache("downstream")?;
    let _ = fs::remove_dir_all(project.join("src"));
    let _ = fs::remove_file(project.join("Cargo.lock"));
    fs::create_dir_all(project.join("src/bin"))?;
    fs::copy(root.join("rust-toolchain.toml"), project.join("rust-toolchain.toml"))?;
    let manifest = format!(
        r#"[package]
name = "downstream"
edition = "2024"

[dependencies]
tinykv = {{ git = {url:?}, rev = "{commit}", default-features = false, features = ["lsm"] }}
tempfile = "3"
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}

[workspace]
"#
    );
    fs::write(project.join("Cargo.toml"), manifest)?;
    let mut count = 0;
    for entry in fs::read_dir(root.join("examples"))? {
        let entry = entry?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = file_name.strip_suffix(".rs") else { continue };
        fs::copy(entry.path(), project.join("src/bin").join(&file_name))?;
        stream(cargo(&project, BUILD_TIMEOUT).args(["run", "--bin", name]))
            .with_context(|| format!("the example {name} failed"))?;
        count += 1;
    }
    Ok(Executed::new(count, "examples in a project that depends on the git repository"))
}
