//! The `package` CI step. It packages the release build, then installs and uses the packages as a
//! user would. It needs no package registry.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::Context;

use super::{Packages, pack};
use crate::{
    clients::{checks_passed, interpreter},
    programs::{self, Engine},
    run::{Executed, cache, capture, limited, stream},
};

/// The timeout for each command.
const LIMIT: Duration = Duration::from_secs(3 * 60);

/// Packages the default release build and smoke-tests each package.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::product(root, Engine::Default)?;
    let folder = cache("package")?;
    let Packages { deb, archive, wheel } = pack(root, &binary, &folder.join("packages"))?;

    let mut tar = limited(LIMIT, "tar");
    let files = capture(tar.args(["--list", "--file"]).arg(archive))?;
    anyhow::ensure!(files.contains("/usr/bin/tinykv\n"), "the tarball does not contain /usr/bin/tinykv");

    let mut skipped = vec!["building the container image needs a Docker engine".to_owned()];
    let mut checks = with_wheel(root, &folder, &wheel)?;
    match capture(limited(LIMIT, "unshare").args(["--net", "true"])) {
        Ok(_) => {
            let installed = folder.join("installed");
            let _ = fs::remove_dir_all(&installed);
            let mut command = limited(LIMIT, "unshare");
            command.arg("--net").arg(interpreter()?);
            command.arg(root.join("tests/package/installed.py")).arg(&deb).arg(&installed);
            checks += passed(root, &mut command)?;
            fs::remove_dir_all(installed)?;
            let (typed, left_out) = readme(root, &folder, &deb)?;
            checks += typed;
            skipped.extend(left_out);
        }
        Err(_) => skipped.push("installing the Debian package needs root".to_owned()),
    }
    Ok(Executed {
        skipped: Some(skipped.join("; ")),
        ..Executed::new(checks, "package checks")
    })
}

/// Runs the README's commands on simulated machines in Linux namespaces. Returns the number of
/// passed checks, and the reason if any were skipped.
fn readme(root: &Path, folder: &Path, deb: &Path) -> anyhow::Result<(u64, Option<String>)> {
    let alone = || {
        let mut command = limited(LIMIT, "unshare");
        command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command
    };
    if capture(alone().arg("true")).is_err() {
        return Ok((0, Some("testing the README's commands needs permission to create namespaces".to_owned())));
    }
    let mut command = alone();
    command.arg(interpreter()?).arg(root.join("tests/package/machines.py"));
    command.arg(deb).arg(root.join("README.md")).arg(folder.join("machines"));
    let output = checked(root, &mut command)?;
    let left_out = output.lines().find_map(|line| line.strip_prefix("SKIPPED: "));
    Ok((count(&output)?, left_out.map(str::to_owned)))
}

/// Installs the wheel into a clean virtual environment and runs its cluster tests.
fn with_wheel(root: &Path, folder: &Path, wheel: &Path) -> anyhow::Result<u64> {
    let environment = folder.join("python");
    let python = environment.join("bin/python");
    if capture(limited(LIMIT, &python).args(["-m", "pip", "--version"])).is_err() {
        let _ = fs::remove_dir_all(&environment);
        capture(limited(LIMIT, interpreter()?).args(["-m", "venv"]).arg(&environment))?;
    }
    let mut pip = limited(LIMIT, &python);
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
    capture(pip.args(["--no-index", "--no-deps", "--force-reinstall"]).arg(wheel))?;
    passed(root, limited(LIMIT, &python).arg(root.join("tests/package/wheel.py")))
}

/// Runs a test script and returns the number of passed checks.
fn passed(root: &Path, command: &mut Command) -> anyhow::Result<u64> {
    count(&checked(root, command)?)
}

fn checked(root: &Path, command: &mut Command) -> anyhow::Result<String> {
    command.env("PYTHONPATH", root.join("tests/clients")).env("PYTHONDONTWRITEBYTECODE", "1");
    stream(command)
}

fn count(output: &str) -> anyhow::Result<u64> {
    checks_passed(output).context("the script did not report the number of passed checks")
}
