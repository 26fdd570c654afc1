//! The `fuzz` suite, which runs each target in `dev/fuzz`.

use std::{path::Path, time::Duration};

use anyhow::Context;

use crate::{
    programs::{BUILD_TIMEOUT, target_dir},
    run::{Executed, capture, cargo, stream},
};

/// Fuzzes each target for `seconds`.
pub(crate) fn run(root: &Path, seconds: u64) -> anyhow::Result<Executed> {
    let target_dir = target_dir(root)?;
    let fuzz = |action: &str| {
        let mut command = cargo(root, BUILD_TIMEOUT + Duration::from_secs(seconds));
        command.env("CARGO_TARGET_DIR", &target_dir).args(["fuzz", action, "--fuzz-dir=dev/fuzz"]);
        command
    };
    let targets = capture(&mut fuzz("list")).context("run `cargo install --locked cargo-fuzz`")?;

    for target in targets.lines() {
        // A sanitizer would need a nightly compiler, and these parsers have no unsafe code.
        let mut command = fuzz("run");
        command.args(["--sanitizer=none", target, "--", "-timeout=30", "-verbosity=0"]);
        stream(command.arg(format!("-max_total_time={seconds}")))?;
    }
    Ok(Executed::new(targets.lines().count() as u64, format!("targets, {seconds} s each")))
}
