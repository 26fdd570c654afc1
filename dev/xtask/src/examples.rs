//! Runs the example programs in `docs/clients/` that use third-party clients.
//!
//! An example is a fenced code block that is followed by a `console` block. The first line of the
//! `console` block is the command that a reader types, and the other lines are the expected output.
//! If the command contains the default scheduler address, a new cluster is started for the example.
//! The cluster's settings come from the nearest `tinykv dev` command above the example.
//!
//! Blocks marked `rust` are not run here. They are doc tests of the `tinykv` crate.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};

use crate::{
    cluster::Cluster,
    run::{Command, cache, stream},
};

/// The timeout for one example, which may include compiling it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The scheduler address that appears in the example commands in the documentation.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// An example program and its expected output.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Example<'a> {
    /// The text above the example on its documentation page. This text contains the setup
    /// instructions.
    preamble: &'a str,
    program: &'a str,
    command: &'a str,
    output: &'a str,
}

impl Example<'_> {
    /// Returns the client version that the page tells the reader to install for this example.
    /// `versions` lists the versions that are tested. If the text above the example mentions
    /// several of them, returns the one mentioned last.
    ///
    /// # Errors
    /// Returns an error if the text above the example mentions none of `versions`. Readers would
    /// then install an untested version.
    pub(crate) fn version<'v>(&self, versions: &[&'v str]) -> anyhow::Result<&'v str> {
        let mentions = versions.iter().filter_map(|&v| Some((self.preamble.rfind(v)?, v)));
        let (_, version) = mentions.max().with_context(|| {
            format!("the page must tell the reader to install {}", versions.join(" or "))
        })?;
        Ok(version)
    }

    /// Writes the example program to `path`. Skips the write if the file already has the same
    /// contents, to avoid a needless rebuild.
    pub(crate) fn save(&self, path: PathBuf) -> anyhow::Result<PathBuf> {
        if fs::read_to_string(&path).ok().as_deref() != Some(self.program) {
            fs::write(&path, self.program)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(path)
    }

    /// Returns the `--config` values of the last `tinykv dev` command above this example.
    fn settings(&self) -> anyhow::Result<Vec<&str>> {
        let command = self.preamble.lines().rfind(|line| line.starts_with("tinykv dev"));
        let words: Vec<_> =
            command.context("no `tinykv dev` command precedes the example")?.split(' ').collect();
        Ok(words.windows(2).filter(|pair| pair[0] == "--config").map(|pair| pair[1]).collect())
    }

    /// Runs the example with `command`, and checks that its standard output matches the output
    /// shown in the documentation.
    fn check(&self, mut command: Command, binary: &Path) -> anyhow::Result<()> {
        let output = if self.command.contains(DEFAULT_ENDPOINT) {
            let cluster = Cluster::start(binary, &self.settings()?)?;
            stream(command.arg(cluster.scheduler())).inspect_err(|_| cluster.print_log())?
        } else {
            stream(&mut command)?
        };
        ensure!(output == self.output, "expected output {:?}, got {output:?}", self.output);
        Ok(())
    }
}

/// Runs all examples on the documentation page `docs/clients/{page}`, and returns how many ran.
/// `prepare` receives an example and a scratch directory, and returns the command that runs the
/// example.
pub(crate) fn run(
    root: &Path,
    binary: &Path,
    page: &str,
    prepare: impl Fn(&Example<'_>, &Path) -> anyhow::Result<Command>,
) -> anyhow::Result<u64> {
    let path = format!("docs/clients/{page}");
    let text =
        fs::read_to_string(root.join(&path)).with_context(|| format!("cannot read {path}"))?;
    let examples = parse(&text);
    ensure!(!examples.is_empty(), "{path} has no example with a console block");
    let scratch = cache("clients")?.join("examples").join(page);
    fs::create_dir_all(&scratch)?;
    for example in &examples {
        prepare(example, &scratch)
            .and_then(|command| example.check(command, binary))
            .with_context(|| {
                format!("example at {path}:{}", example.preamble.lines().count() + 1)
            })?;
    }
    Ok(examples.len() as u64)
}

/// Extracts the examples from a Markdown page.
fn parse(page: &str) -> Vec<Example<'_>> {
    let mut examples = Vec::new();
    let mut previous = None;
    let mut offset = 0;
    for (index, part) in page.split("```").enumerate() {
        // The parts between code fences alternate between prose and code. The first line of a code
        // part names the block's language.
        if index % 2 == 1 {
            let (language, body) = part.split_once('\n').unwrap_or((part, ""));
            if language != "console" {
                previous = Some((&page[..offset - "```".len()], body));
            } else if let Some((preamble, program)) = previous.take() {
                let (command, output) = body.split_once('\n').unwrap_or((body, ""));
                examples.push(Example { preamble, program, command, output });
            }
        }
        offset += part.len() + "```".len();
    }
    examples
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::with_timeout;

    const PAGE: &str = "\
Install a==1.
```sh
tinykv dev --memory --config x=1 --config y=2
```
```python
first()
```
```console
$ python first.py 127.0.0.1:2379
one
two
```
```python
fragment()
```
Install b==2.
```sh
tinykv dev
```
```python
second()
```
```console
$ python second.py
three
```
";

    #[test]
    fn parse_pairs_programs_with_their_output() {
        let found: Vec<_> = parse(PAGE).iter().map(|e| (e.program, e.output)).collect();
        assert_eq!(found, [("first()\n", "one\ntwo\n"), ("second()\n", "three\n")]);
    }

    #[test]
    fn examples_use_the_nearest_setup_above_them() {
        let examples = parse(PAGE);
        assert_eq!(examples[0].settings().unwrap(), ["x=1", "y=2"]);
        assert!(examples[1].settings().unwrap().is_empty());
        assert_eq!(examples[0].version(&["a==1", "b==2"]).unwrap(), "a==1");
        assert_eq!(examples[1].version(&["a==1", "b==2"]).unwrap(), "b==2");
        assert!(examples[0].version(&["a==2"]).is_err());
    }

    #[test]
    fn check_rejects_different_output() {
        let check = |output| {
            let mut command = with_timeout(TIMEOUT, "echo");
            command.arg(output);
            parse(PAGE)[1].check(command, Path::new(""))
        };
        check("three").unwrap();
        let error = check("four").unwrap_err().to_string();
        assert_eq!(error, r#"expected output "three\n", got "four\n""#);
    }
}
