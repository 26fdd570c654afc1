//! The bank test: third-party clients transfer money between accounts while regions split and
//! stores and schedulers are killed.
//!
//! The clients are client-go, fetched as a Go module, and tikv-client-java, fetched from Maven
//! Central. Each is driven by a small program in `tests/clients`. `tests/clients/bank.py` runs the
//! cluster and injects the kills. Each client first runs some transfers against a TLS cluster. If a
//! language toolchain is missing, that client is skipped and the summary reports it.

use std::{fs, path::Path, time::Duration};

use crate::{
    clients::{encrypted, run_script},
    programs::{self, BUILD_TIMEOUT, Engine},
    run::{Executed, cache, capture, in_parallel, stream, with_timeout},
};

const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of transfers to run against the TLS cluster.
const TLS_TRANSFERS: u64 = 100;

/// A third-party client and the recipe for building its test program.
struct Client {
    name: &'static str,
    /// The build tool, and the argument that prints its version.
    tool: [&'static str; 2],
    /// Builds the test program from a source directory into an output directory. Returns the
    /// command line that runs it.
    build: fn(&Path, &Path) -> anyhow::Result<Vec<String>>,
}

const CLIENTS: [Client; 2] = [
    Client { name: "client-go", tool: ["go", "version"], build: go },
    Client { name: "tikv-client-java", tool: ["mvn", "--version"], build: java },
];

/// Runs the bank test against the default release build, with every client whose toolchain is
/// installed.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root, Engine::Default)?;
    let (mut programs, mut missing) = (Vec::new(), Vec::new());
    for Client { name, tool: [tool, version], build } in CLIENTS {
        if capture(with_timeout(VERSION_TIMEOUT, tool).arg(version)).is_err() {
            missing.push(format!("{name} needs {tool}, which is not installed"));
            continue;
        }
        let out_dir = cache("clients")?.join(format!("bank-{name}"));
        fs::create_dir_all(&out_dir)?;
        programs.push((name, build(&root.join("tests/clients"), &out_dir)?));
    }
    let checks = in_parallel(&programs, |program| {
        let with_tls = encrypted(root, &binary, program, TLS_TRANSFERS)?;
        Ok(with_tls + run_script(root, "bank.py", &binary, program)?)
    })?;
    let skipped = (!missing.is_empty()).then(|| missing.join(", "));
    Ok(Executed { skipped, ..Executed::new(checks, "transfers and other checks") })
}

fn go(source: &Path, out_dir: &Path) -> anyhow::Result<Vec<String>> {
    let program = out_dir.join("bank");
    let mut command = with_timeout(BUILD_TIMEOUT, "go");
    command.current_dir(source.join("go")).args(["build", "-o"]).arg(&program).arg(".");
    stream(&mut command)?;
    Ok(vec![program.display().to_string()])
}

fn java(source: &Path, out_dir: &Path) -> anyhow::Result<Vec<String>> {
    let path = out_dir.join("classpath");
    let mut command = with_timeout(BUILD_TIMEOUT, "mvn");
    command.args(["--quiet", "--batch-mode", "--file"]).arg(source.join("java/pom.xml"));
    command.arg(format!("-Dfolder={}", out_dir.display()));
    command.arg(format!("-Dmdep.outputFile={}", path.display()));
    stream(command.args(["compile", "dependency:build-classpath"]))?;
    let dependencies = fs::read_to_string(&path)?;
    let path = format!("{}:{}", out_dir.join("classes").display(), dependencies.trim());
    Ok(["java", "-cp", &path, "Bank"].map(str::to_owned).into())
}
