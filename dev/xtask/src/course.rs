//! The exercises of docs/course. Each one removes the body of a function in a copy of the sources.

mod exercises;

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::{Args, builder::PossibleValuesParser};

use self::exercises::{EXERCISES, Exercise, Mistake};
use crate::{
    git::git,
    programs::{self, BUILD_TIMEOUT},
    run::{Executed, cargo, stream, stream_all, tests_passed, with_timeout},
};

/// Arguments of `cargo xtask exercise`.
#[derive(Debug, Args)]
pub(crate) struct ExerciseArgs {
    /// The exercise, as its lesson in docs/course names it.
    #[arg(value_parser = PossibleValuesParser::new(EXERCISES.map(|exercise| exercise.name)))]
    name: String,
    /// The scratch copy. Reuse it for the next exercise, so that the build is incremental.
    dir: PathBuf,
}

/// The file that marks a scratch copy. It lists the exercises that were started there.
const MARKER: &str = ".exercises";

/// The environment variable that selects an answer in the suite's copy of the sources.
const ANSWER: &str = "TINYKV_ANSWER";

/// The time limit for tests that are already built. A mistake must not make them hang.
const TEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Runs `cargo xtask exercise`.
pub(crate) fn run(root: &Path, args: &ExerciseArgs) -> anyhow::Result<()> {
    let exercise = EXERCISES.iter().find(|it| it.name == args.name).context("unknown exercise")?;
    exercise.start(root, &args.dir)?;

    println!("Write `{}` in {}", exercise.function, args.dir.join(exercise.file).display());
    println!("Test it with: make -C {} {}", args.dir.display(), exercise.target);
    Ok(())
}

/// Runs the `make` commands of the lessons, which must pass. Then checks that the tests of each
/// exercise reject a missing body and each mistake, and that the exercises compile.
pub(crate) fn suite(root: &Path) -> anyhow::Result<Executed> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("tinykv");
    copy_sources(root, &dir)?;
    for exercise in &EXERCISES {
        exercise.replace_body(&dir, |body| exercise.all_answers(body))?;
    }

    // In the checkout's own target directory, an exercise could pass for a current build.
    let target_dir = programs::target_dir(root)?.join("course");
    let make = |target: &str, limit| {
        let mut make = with_timeout(limit, "make");
        make.current_dir(&dir).env("CARGO_TARGET_DIR", &target_dir).env("RUST_BACKTRACE", "0");
        make.arg(target);
        make
    };

    let mut total = 0;
    for project in 1..=4 {
        let page = fs::read_to_string(root.join(format!("docs/course/project{project}.md")))?;
        for target in page.lines().filter_map(|line| line.strip_prefix("make ")) {
            let passed = tests_passed(&stream(&mut make(target, BUILD_TIMEOUT))?)?;
            ensure!(passed > 0, "make {target} ran no test");
            total += passed;
        }
    }

    for Exercise { name, target, mistakes, .. } in &EXERCISES {
        let must_fail = |answer: &str, message: String| {
            let (output, status) = stream_all(make(target, TEST_TIMEOUT).env(ANSWER, answer))?;
            let is_reported = !status.success() && output.contains(&message);
            ensure!(is_reported, "make {target} does not fail with \"{message}\" for {answer}");
            Ok(())
        };
        must_fail(name, format!("not yet implemented: exercise {name}"))?;
        for (at, Mistake { rule, .. }) in mistakes.iter().enumerate() {
            must_fail(&format!("{name}/{at}"), format!("violated rule: {rule}"))?;
        }
    }

    let mut check = cargo(&dir, BUILD_TIMEOUT);
    check.env("CARGO_TARGET_DIR", &target_dir).arg("check");
    for exercise in &EXERCISES {
        exercise.start(root, &dir)?;
        check.args(["-p", exercise.file.split('/').nth(1).unwrap_or_default()]);
    }
    stream(&mut check)?;

    let mistakes: usize = EXERCISES.iter().map(|exercise| exercise.mistakes.len()).sum();
    let exercises = EXERCISES.len();
    Ok(Executed::new(total, format!("tests, and {mistakes} mistakes in {exercises} exercises")))
}

impl Exercise {
    /// Removes the function's body in the scratch copy `dir`, which is created if necessary.
    fn start(&self, root: &Path, dir: &Path) -> anyhow::Result<()> {
        let marker = dir.join(MARKER);
        if !marker.exists() {
            copy_sources(root, dir)?;
        }

        let started = fs::read_to_string(&marker)?;
        ensure!(
            started.lines().all(|name| name != self.name),
            "{} already has this exercise; choose a new directory to start again",
            dir.display()
        );

        self.replace_body(dir, |_| Ok(self.todo()))?;
        Ok(fs::write(marker, format!("{started}{}\n", self.name))?)
    }

    fn todo(&self) -> String {
        format!("todo!(\"exercise {}\")", self.name)
    }

    /// Returns a body that selects the original, `todo!` or a mistake at run time, so that one build
    /// serves all checks.
    fn all_answers(&self, body: &str) -> anyhow::Result<String> {
        let name = self.name;
        let mut arms = format!("Ok(\"{name}\") => {},\n", self.todo());
        for (at, Mistake { from, to, .. }) in self.mistakes.iter().enumerate() {
            let count = body.matches(from).count();
            ensure!(count == 1, "the mistake {name}/{at} matches {count} places: {from}");
            arms += &format!("Ok(\"{name}/{at}\") => {{ {} }}\n", body.replace(from, to));
        }

        let answer = format!("std::env::var(\"{ANSWER}\").as_deref()");
        Ok(format!("#![allow(unused)]\nmatch {answer} {{\n{arms}_ => {{ {body} }} }}"))
    }

    /// Replaces the function's body in the scratch copy `dir` with the result of `edit`.
    fn replace_body(
        &self,
        dir: &Path,
        edit: impl FnOnce(&str) -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        let file = dir.join(self.file);
        let mut source = fs::read_to_string(&file)?;
        let missing = || format!("cannot find `fn {}` in {}", self.function, file.display());
        let body = self.find_body(&source).with_context(missing)?;
        let edited = edit(&source[body.clone()])?;
        source.replace_range(body, &edited);
        Ok(fs::write(file, source)?)
    }

    /// Relies on rustfmt, which puts the closing brace at the indentation of the signature.
    fn find_body(&self, source: &str) -> Option<Range<usize>> {
        let find = |opening| source.find(&format!("fn {}{opening}", self.function));
        let signature = find('(').or_else(|| find('<'))?;
        let line = source[..signature].rsplit('\n').next()?;
        let indent = &line[..line.len() - line.trim_start().len()];

        let open = signature + source[signature..].find("{\n")? + 1;
        let end = open + source[open..].find(&format!("\n{indent}}}\n"))?;
        Some(end - source[open..end].trim_start().len()..end)
    }
}

fn copy_sources(root: &Path, dir: &Path) -> anyhow::Result<()> {
    let is_used = dir.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    ensure!(
        !is_used,
        "{} is not empty and not a scratch copy; choose a new directory",
        dir.display()
    );

    let files = git(root, &["ls-files", "-z"]).context("the exercises need a git clone")?;
    for file in files.split('\0').filter(|file| root.join(file).is_file()) {
        let copy = dir.join(file);
        fs::create_dir_all(copy.with_file_name(""))
            .and_then(|()| fs::copy(root.join(file), &copy))
            .with_context(|| format!("cannot write {}", copy.display()))?;
    }
    Ok(fs::write(dir.join(MARKER), "")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mistake_applies_to_the_source() {
        for exercise in &EXERCISES {
            assert!(exercise.mistakes.len() >= 3, "{} has too few mistakes", exercise.name);
            let source = fs::read_to_string(crate::root().join(exercise.file)).unwrap();
            exercise.all_answers(&source[exercise.find_body(&source).unwrap()]).unwrap();
        }
    }

    #[test]
    fn each_exercise_has_a_lesson_and_never_overwrites_work() {
        let root = crate::root();
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("notes"), "").unwrap();
        assert!(EXERCISES[0].start(&root, dir).is_err());
        fs::write(dir.join(MARKER), "").unwrap();

        for exercise @ Exercise { name, target, file, .. } in &EXERCISES {
            let page = root.join(format!("docs/course/{}.md", &target[.."project1".len()]));
            let command = format!("cargo xtask exercise {name} ");
            assert!(fs::read_to_string(page).unwrap().contains(&command), "{command}");

            fs::create_dir_all(dir.join(file).parent().unwrap()).unwrap();
            fs::copy(root.join(file), dir.join(file)).unwrap();
            exercise.start(&root, dir).unwrap();
            let source = fs::read_to_string(dir.join(file)).unwrap();
            assert!(source.contains(&format!("todo!(\"exercise {name}\")")));
            assert_eq!(source.matches('{').count(), source.matches('}').count(), "{name}");
            assert!(exercise.start(&root, dir).is_err());
        }
    }
}
