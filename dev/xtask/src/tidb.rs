//! The `tidb` suite, which runs `tests/tidb` with a TiDB that the user has built.

use std::{env, path::Path, time::Duration};

use anyhow::Context;

use crate::{
    clients::venv,
    programs,
    run::{Executed, cache, stream, with_timeout},
    suites::Budget,
};

/// The environment variable that names TiDB's source directory.
pub(crate) const CHECKOUT: &str = "TIDB_CHECKOUT";

/// The environment variable that names `tidb-server`. TiDB's other binaries are in its directory.
pub(crate) const SERVER: &str = "TIDB";

const PYMYSQL: &str = "PyMySQL==1.1.1";

const TIMEOUT: Duration = Duration::from_hours(4);

/// Runs all TiDB suites. Below the full length, the seed selects a sample of the integration files.
pub(crate) fn run(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let mut command = with_timeout(TIMEOUT, venv(&cache("clients")?, PYMYSQL)?);
    command.env("PYTHONDONTWRITEBYTECODE", "1").arg(root.join("tests/tidb"));
    command.arg(env::var(CHECKOUT)?).arg(Path::new(&env::var(SERVER)?).with_file_name("."));
    if !budget.is_full {
        command.args([format!("--sample={}", budget.amount), format!("--seed={}", budget.seed)]);
    }
    let output = stream(command.arg("--tinykv").arg(programs::build_tinykv(root)?))?;

    // The last line is "4 of 4 suites passed".
    let passed = output.lines().last().and_then(|line| line.split_once(" of ")?.0.parse().ok());
    let passed = passed.context("tests/tidb printed no summary")?;
    let files = if budget.is_full { "all".to_owned() } else { budget.amount.to_string() };
    Ok(Executed::new(passed, format!("TiDB suites, with {files} integration files")))
}
