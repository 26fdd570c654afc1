//! The `lint` and `lint-go` suites, which check the sources that are not written in Rust.
//!
//! The tools have pinned versions, and are installed once into the user's cache directory.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;

use crate::{
    browser,
    clients::{PYTEST, PYTHON, venv},
    differential, go_clients,
    run::{Executed, cache, capture, stream, with_timeout},
};

const PYTHON_TOOLS: &str = "ruff==0.17.9 mypy==2.5.0";

/// The oldest Python version of the package's client, and the oldest that mypy supports. ruff checks
/// the syntax for the older versions on which the package's test clusters run.
const PACKAGE_PYTHON: &str = "3.10";

const TIMEOUT: Duration = Duration::from_secs(3 * 60);

/// Runs the linters for Python, JavaScript and shell.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let files = python(root)? + javascript(root)? + shell(root)?;
    Ok(Executed::new(files, "Python, JavaScript and shell files without warnings"))
}

/// Runs the linters for Go.
pub(crate) fn go(root: &Path) -> anyhow::Result<Executed> {
    for module in go_clients::MODULES {
        go_clients::lint(&root.join("tests/clients").join(module))?;
    }
    Ok(Executed::new(go_clients::MODULES.len() as u64, "Go modules without warnings"))
}

/// Runs ShellCheck on the Helm chart's scripts, and returns their number.
fn shell(root: &Path) -> anyhow::Result<u64> {
    let mut git = with_timeout(TIMEOUT, "git");
    let listed = capture(git.current_dir(root).args(["ls-files", "packaging/helm/*.sh"]))?;
    stream(with_timeout(TIMEOUT, "shellcheck").current_dir(root).args(listed.lines()))?;
    Ok(listed.lines().count() as u64)
}

/// Runs ESLint on all JavaScript files, and TypeScript's checker on those that are not tests.
/// Returns the number of files.
fn javascript(root: &Path) -> anyhow::Result<u64> {
    let dir = browser::install(root)?;
    let tool = |name: &str| {
        let mut command = with_timeout(TIMEOUT, dir.join("node_modules/.bin").join(name));
        command.current_dir(root);
        command
    };
    let mut git = with_timeout(TIMEOUT, "git");
    let listed = capture(git.current_dir(root).args(["ls-files", "*.js", ":!*/vendor/*"]))?;
    let config = dir.join("eslint.config.js");
    stream(tool("eslint").args(["--max-warnings", "0", "-c"]).arg(config).args(listed.lines()))?;
    for project in ["tsconfig.json", "tsconfig.node.json"] {
        stream(tool("tsc").arg("-p").arg(dir.join(project)))?;
    }
    Ok(listed.lines().count() as u64)
}

/// Runs ruff on all Python files that `ruff.toml` does not exclude, and mypy on the TiDB runner,
/// the differential tester and the files that are not tests. Returns the number of files.
fn python(root: &Path) -> anyhow::Result<u64> {
    let cache = cache("lint")?;
    // mypy needs pytest to check the pytest plugin.
    let python = venv(&cache, &format!("{PYTHON_TOOLS} {PYTEST} {}", differential::STUBS))?;
    let tool = |name: &str| {
        let mut command = with_timeout(TIMEOUT, python.with_file_name(name));
        command.current_dir(root).env("RUFF_NO_CACHE", "true");
        command
    };
    let root = root.canonicalize()?;
    let listed = capture(tool("ruff").args(["check", "--show-files"]))?;
    let files = listed
        .lines()
        .filter(|file| file.ends_with(".py") || file.ends_with(".pyi"))
        .map(Path::new);
    let files: Vec<PathBuf> =
        files.map(|file| file.strip_prefix(&root).unwrap_or(file).to_owned()).collect();
    let sources: Vec<&PathBuf> = files.iter().filter(|file| !is_test(file)).collect();
    ensure!(!sources.is_empty(), "ruff found no Python source files");

    stream(tool("ruff").arg("check").args(&files))?;
    stream(tool("ruff").args(["format", "--diff"]).args(&files))?;

    // Each program with a module `__main__` needs its own mypy run.
    let under = |dir: &str| Vec::from_iter(files.iter().filter(|file| file.starts_with(dir)));
    let runs = [
        ("mypy", PYTHON, sources),
        ("mypy-package", PACKAGE_PYTHON, under("packaging/python")),
        ("mypy-tidb", PYTHON, under("tests/tidb")),
        ("mypy-differential", PYTHON, under(differential::DIR)),
    ];
    for (name, version, sources) in runs {
        let mut mypy = tool("mypy");
        mypy.args(["--strict", "--python-version", version, "--cache-dir"]).arg(cache.join(name));
        // The excluded files have no annotations. Read their names, but do not report them.
        mypy.args(["--follow-imports", "silent", "--untyped-calls-exclude", "tinykv.Cluster"]);
        stream(mypy.args(sources))?;
    }
    Ok(files.len() as u64)
}

/// Returns whether `file`, a path relative to the workspace root, is a test or belongs to one.
/// The release benchmarks count as tests, and share their untyped launcher.
fn is_test(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    file.iter().any(|part| part == "tests")
        || name.starts_with("test_")
        || file.starts_with("dev/bench")
}
