//! The exercises of docs/course. Each one removes the body of a function in a copy of the sources.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::{Args, builder::PossibleValuesParser};

use crate::{
    git::git,
    programs::{self, BUILD_TIMEOUT},
    run::{Executed, stream, stream_all, tests_passed, with_timeout},
};

struct Exercise {
    name: &'static str,
    /// The target of `make` whose tests need the function.
    target: &'static str,
    file: &'static str,
    function: &'static str,
}

const EXERCISES: [Exercise; 8] = [
    exercise("get", "project1", "crates/storage/src/read.rs", "get"),
    exercise("scan", "project1", "crates/storage/src/read.rs", "for_each_pair"),
    exercise("vote", "project2a", "crates/raft/src/election.rs", "on_vote"),
    exercise("commit-index", "project2a", "crates/raft/src/replication.rs", "advance_commit"),
    exercise("split", "project3b", "crates/raftstore/src/admin/split.rs", "split_regions"),
    exercise("balance", "project3c", "crates/scheduler/src/schedule/balance/region.rs", "target"),
    exercise(
        "prewrite",
        "project4",
        "crates/txn/src/commands/prewrite/classic.rs",
        "prewrite_optimistic",
    ),
    exercise("commit", "project4", "crates/txn/src/commands/actions.rs", "record_commit"),
];

const fn exercise(
    name: &'static str,
    target: &'static str,
    file: &'static str,
    function: &'static str,
) -> Exercise {
    Exercise { name, target, file, function }
}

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

/// Runs `cargo xtask exercise`.
pub(crate) fn run(root: &Path, args: &ExerciseArgs) -> anyhow::Result<()> {
    let exercise = EXERCISES.iter().find(|it| it.name == args.name).context("unknown exercise")?;
    exercise.start(root, &args.dir)?;

    println!("Write `{}` in {}", exercise.function, args.dir.join(exercise.file).display());
    println!("Test it with: make -C {} {}", args.dir.display(), exercise.target);
    Ok(())
}

/// Runs the `make` commands of the lessons, which must pass. Then checks that each exercise
/// compiles, and that its tests fail in the missing function.
pub(crate) fn suite(root: &Path) -> anyhow::Result<Executed> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("tinykv");
    copy_sources(root, &dir)?;

    // In the checkout's own target directory, an exercise could pass for a current build.
    let target_dir = programs::target_dir(root)?.join("course");
    let make = |target: &str| {
        let mut make = with_timeout(BUILD_TIMEOUT, "make");
        make.current_dir(&dir).env("CARGO_TARGET_DIR", &target_dir).arg(target);
        make
    };

    let mut total = 0;
    for project in 1..=4 {
        let page = fs::read_to_string(root.join(format!("docs/course/project{project}.md")))?;
        for target in page.lines().filter_map(|line| line.strip_prefix("make ")) {
            let passed = tests_passed(&stream(&mut make(target))?)?;
            ensure!(passed > 0, "make {target} ran no test");
            total += passed;
        }
    }

    for exercise @ Exercise { name, target, file, .. } in &EXERCISES {
        exercise.start(root, &dir)?;
        let (output, status) = stream_all(&mut make(target))?;
        let has_panicked = output.contains(&format!("not yet implemented: exercise {name}"));
        ensure!(!status.success() && has_panicked, "no test of {target} fails in exercise {name}");
        fs::write(dir.join(file), fs::read(root.join(file))?)?;
    }
    Ok(Executed::new(total, format!("tests of the course, and {} exercises", EXERCISES.len())))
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

        let file = dir.join(self.file);
        let source = self.remove_body(&fs::read_to_string(&file)?);
        let missing = || format!("cannot find `fn {}` in {}", self.function, file.display());
        fs::write(&file, source.with_context(missing)?)?;
        Ok(fs::write(marker, format!("{started}{}\n", self.name))?)
    }

    /// Relies on rustfmt, which puts the closing brace at the indentation of the signature.
    fn remove_body(&self, source: &str) -> Option<String> {
        let signature = format!("fn {}(", self.function);
        let lines: Vec<_> = source.lines().collect();
        let first = lines.iter().position(|line| line.contains(&signature))?;
        let indent = " ".repeat(lines[first].len() - lines[first].trim_start().len());

        let open = (first..lines.len()).find(|&at| lines[at].ends_with('{'))?;
        let close = (open..lines.len()).find(|&at| lines[at] == format!("{indent}}}"))?;
        let body = format!("{indent}    todo!(\"exercise {}\")", self.name);
        Some([&lines[..=open], &[&body], &lines[close..], &[""]].concat().join("\n"))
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
