//! The bank test: third-party clients transfer money between accounts. Meanwhile, regions split
//! and merge, and stores and schedulers are killed.
//!
//! The test uses client-go and tikv-client-java. Each client has a small test program in
//! `tests/clients`. `tests/clients/bank.py` runs the cluster and kills its processes.
//!
//! Before the bank test, each client runs its examples from the documentation (see
//! [`crate::examples`]), and makes some transfers against a TLS cluster. This step also lints the
//! Go bank program and the Go benchmark.
//!
//! The clients are downloaded from the Go module proxy and from Maven Central.

use std::{fs, path::Path};

use anyhow::Context;

use crate::{
    clients::{encrypted, run_script},
    examples, go_clients,
    programs::{self, BUILD_TIMEOUT},
    run::{Executed, cache, in_parallel, stream, with_timeout},
};

/// The number of bank transfers that each client makes against a TLS cluster.
const TLS_TRANSFERS: u64 = 100;

/// A third-party TiKV client that takes part in the bank test.
struct Client {
    name: &'static str,
    /// The function that builds the client's test program. It takes the source directory and the
    /// output directory, and returns the command line that runs the program.
    build: fn(&Path, &Path) -> anyhow::Result<Vec<String>>,
    /// The function that runs the client's examples from `docs/clients/`, and returns how many ran.
    /// It takes the workspace root, the `tinykv` binary and the output directory of `build`. Call
    /// `build` first.
    run_examples: fn(&Path, &Path, &Path) -> anyhow::Result<u64>,
}

const CLIENTS: [Client; 2] = [
    Client { name: "client-go", build: go, run_examples: go_examples },
    Client { name: "tikv-client-java", build: java, run_examples: java_examples },
];

/// Runs the bank test.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    lint_go(&root.join("tests/clients"))?;

    let mut programs = Vec::new();
    let mut examples = 0;
    for Client { name, build, run_examples } in CLIENTS {
        let out_dir = cache("clients")?.join(format!("bank-{name}"));
        fs::create_dir_all(&out_dir)?;
        programs.push((name, build(&root.join("tests/clients"), &out_dir)?));
        examples += run_examples(root, &binary, &out_dir)?;
    }

    let checks = in_parallel(&programs, |program| {
        let with_tls = encrypted(root, &binary, program, TLS_TRANSFERS)?;
        Ok(with_tls + run_script(root, "bank.py", &binary, program)?)
    })?;

    let description = format!("transfers and other checks, including {examples} examples");
    Ok(Executed::new(checks + examples, description))
}

/// Runs client-go without faults: the examples from the documentation, and transfers over TLS.
pub(crate) fn client_go(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    let out_dir = cache("clients/bank-client-go")?;
    let program = go(&root.join("tests/clients"), &out_dir)?;
    let examples = go_examples(root, &binary, &out_dir)?;
    let checks = encrypted(root, &binary, &program, TLS_TRANSFERS)?;
    Ok(Executed::new(checks, format!("transfers and other checks, and {examples} examples")))
}

fn go(source: &Path, out_dir: &Path) -> anyhow::Result<Vec<String>> {
    let program = out_dir.join("bank");
    let mut command = with_timeout(BUILD_TIMEOUT, "go");
    command.current_dir(source.join("go")).args(["build", "-o"]).arg(&program).arg(".");
    stream(&mut command)?;
    Ok(vec![program.display().to_string()])
}

/// Runs `gofmt` and `go vet` on the bank program and on the benchmark against etcd. Does not
/// compile the etcd server, which is a separate module.
fn lint_go(source: &Path) -> anyhow::Result<()> {
    go_clients::lint(&source.join("go"))?;
    go_clients::lint(&source.join("go-bench"))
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

fn go_examples(root: &Path, binary: &Path, _out_dir: &Path) -> anyhow::Result<u64> {
    let module = root.join("tests/clients/go");
    let version = pinned_version(&module.join("go.mod"), "github.com/tikv/client-go/v2")?;
    examples::run(root, binary, "go.md", |example, scratch| {
        example.version(&[&version])?;
        // Run in the test module's directory, so that Go resolves the example's imports with that
        // module's `go.mod`.
        let mut command = with_timeout(examples::TIMEOUT, "go");
        command.current_dir(&module).arg("run").arg(example.save(scratch.join("main.go"))?);
        Ok(command)
    })
}

fn java_examples(root: &Path, binary: &Path, out_dir: &Path) -> anyhow::Result<u64> {
    let pom = root.join("tests/clients/java/pom.xml");
    let version = pinned_version(&pom, "<artifactId>tikv-client-java</artifactId>")?;
    let dependencies = fs::read_to_string(out_dir.join("classpath"))?;
    examples::run(root, binary, "java.md", |example, scratch| {
        example.version(&[&version])?;
        let mut command = with_timeout(examples::TIMEOUT, "java");
        command.args(["-cp", dependencies.trim()]).arg(example.save(scratch.join("Example.java"))?);
        Ok(command)
    })
}

/// Returns the version of `dependency` that is pinned in the build file `file`. Assumes that the
/// version is the next word after `dependency`.
fn pinned_version(file: &Path, dependency: &str) -> anyhow::Result<String> {
    let text = fs::read_to_string(file)?;
    let word = text.split_whitespace().skip_while(|word| *word != dependency).nth(1);
    Ok(word.with_context(|| format!("{} does not pin {dependency}", file.display()))?.to_owned())
}
