//! The `package` CI step. It packages the binary, then installs and uses the packages as a
//! user would. The step downloads only PyYAML, pytest and a TiKV client.

use std::{fs, path::Path, time::Duration};

use anyhow::Context;

use super::{NOTICES, Packages, containers, pack};
use crate::{
    clients::{PYTEST, PYTHON, TIKV_PYTHON, checks_passed, interpreter, venv},
    programs,
    run::{Command, Executed, cache, capture, stream, with_timeout},
};

/// The timeout for each command in the smoke test.
const TIMEOUT: Duration = Duration::from_secs(3 * 60);

/// Packages the binary under test and smoke-tests each package.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    let module = programs::build_python_module(root)?;
    let dir = cache("package")?;
    let Packages { deb, archive, wheel } = pack(root, &binary, &module, &dir.join("packages"))?;

    let mut tar = with_timeout(TIMEOUT, "tar");
    let files = capture(tar.args(["--list", "--file"]).arg(archive))?;
    for path in ["usr/bin/tinykv", NOTICES] {
        anyhow::ensure!(files.contains(&format!("/{path}\n")), "the tarball lacks {path}");
    }

    let mut skipped = Vec::new();
    let mut checks = with_wheel(root, &dir, &wheel)? + with_pytest(root, &dir, &wheel)?;
    match capture(with_timeout(TIMEOUT, "unshare").args(["--net", "true"])) {
        Ok(_) => {
            let installed = dir.join("installed");
            let _ = fs::remove_dir_all(&installed);
            let mut command = with_timeout(TIMEOUT, "unshare");
            command.arg("--net").arg(interpreter()?);
            command.arg(root.join("tests/package/installed.py")).arg(&deb).arg(&installed);
            checks += passed(root, &mut command)?;
            fs::remove_dir_all(installed)?;
            let (readme_checks, skip_reason) = readme(root, &dir, &deb)?;
            checks += readme_checks;
            match skip_reason {
                None => checks += containers::run_line(root, &binary)?,
                Some(reason) => {
                    skipped.push(format!("{reason} (also skips the `docker run` line)"))
                }
            }
        }
        Err(_) => skipped.push("installing the Debian package needs root".to_owned()),
    }
    Ok(Executed::new(checks, "package checks; none builds the container image")
        .with_skips(&skipped))
}

/// Tests the commands in docs/operating/deploy.md, using Linux namespaces to simulate several
/// machines. Returns the number of checks that passed. If any checks were skipped, also returns the
/// reason.
fn readme(root: &Path, dir: &Path, deb: &Path) -> anyhow::Result<(u64, Option<String>)> {
    let unshare = || {
        let mut command = with_timeout(TIMEOUT, "unshare");
        command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command
    };
    if capture(unshare().arg("true")).is_err() {
        return Ok((
            0,
            Some(
                "testing the deployment guide's commands needs permission to create namespaces"
                    .to_owned(),
            ),
        ));
    }

    let mut command = unshare();
    command.arg(interpreter()?).arg(root.join("tests/package/machines.py"));
    command.arg(deb).arg(root.join("docs/operating/deploy.md")).arg(dir.join("machines"));
    let output = run_script(root, &mut command)?;
    let skip_reason = output.lines().find_map(|line| line.strip_prefix("SKIPPED: "));
    Ok((count(&output)?, skip_reason.map(str::to_owned)))
}

/// Installs the wheel into a dedicated Python virtual environment, and runs
/// `tests/package/wheel.py` in that environment. Returns the number of checks that passed.
fn with_wheel(root: &Path, dir: &Path, wheel: &Path) -> anyhow::Result<u64> {
    let environment = dir.join(format!("python{PYTHON}"));
    let python = environment.join("bin/python");
    if capture(with_timeout(TIMEOUT, &python).args(["-m", "pip", "--version"])).is_err() {
        let _ = fs::remove_dir_all(&environment);
        capture(with_timeout(TIMEOUT, interpreter()?).args(["-m", "venv"]).arg(&environment))?;
    }
    install(&python, wheel)?;
    passed(root, with_timeout(TIMEOUT, &python).arg(root.join("tests/package/wheel.py")))
}

/// Installs the wheel next to pytest and a TiKV client, and tests the client and fault injection.
/// Returns the number of tests that passed.
fn with_pytest(root: &Path, dir: &Path, wheel: &Path) -> anyhow::Result<u64> {
    let python = venv(dir, &format!("{PYTEST} {TIKV_PYTHON}"))?;
    install(&python, wheel)?;
    pytest(root, &python, &["tests/package", "examples"])
}

/// Runs the `deploy` CI step, which needs promtool and jq.
pub(crate) fn deploy(root: &Path) -> anyhow::Result<Executed> {
    capture(with_timeout(TIMEOUT, "promtool").arg("--version"))
        .context("cannot run promtool; install Prometheus")?;
    let python = venv(&cache("package")?, PYTEST)?;
    Ok(Executed::new(pytest(root, &python, &["tests/deploy"])?, "alert and chart script tests"))
}

/// Runs the tests in `paths`, and returns their number.
fn pytest(root: &Path, python: &Path, paths: &[&str]) -> anyhow::Result<u64> {
    let mut pytest = with_timeout(3 * TIMEOUT, python);
    pytest.env("PYTHONPATH", root.join("tests/clients"));
    pytest.current_dir(root).env("PYTHONDONTWRITEBYTECODE", "1");
    pytest.args(["-m", "pytest", "--quiet", "--strict-markers", "-p", "no:cacheprovider"]);
    let output = stream(pytest.args(paths))?;
    let summary = output.lines().last().filter(|line| !line.contains("skipped"));
    let summary = summary.and_then(|line| line.split_once(" passed"));
    summary.and_then(|(count, _)| count.parse().ok()).context("pytest did not pass every test")
}

fn install(python: &Path, wheel: &Path) -> anyhow::Result<()> {
    let mut pip = with_timeout(TIMEOUT, python);
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
    capture(pip.args(["--no-index", "--no-deps", "--force-reinstall"]).arg(wheel)).map(drop)
}

/// Runs a test script and returns the number of passed checks.
pub(super) fn passed(root: &Path, command: &mut Command) -> anyhow::Result<u64> {
    count(&run_script(root, command)?)
}

fn run_script(root: &Path, command: &mut Command) -> anyhow::Result<String> {
    command.env("PYTHONPATH", root.join("tests/clients")).env("PYTHONDONTWRITEBYTECODE", "1");
    stream(command)
}

fn count(output: &str) -> anyhow::Result<u64> {
    checks_passed(output).context("the script did not report the number of passed checks")
}
