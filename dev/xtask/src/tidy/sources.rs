//! Checks that apply to each file on its own: header comments, file size, to-do markers, I/O in
//! core modules (pure state machines), unsafe code, and machine-specific paths.

use super::{
    File, Finding,
    lexer::{code_only, names, without_tests},
};

/// The maximum size of a file in the repository, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The crates that keep their logic separate from I/O. Their modules must be cores: pure state
/// machines that do no I/O. Tests and modules under a `shell` directory are exempt.
const CORE_CRATES: [&str; 9] = [
    "backup",
    "client",
    "raft",
    "raftstore",
    "scheduler",
    "scheduler-group",
    "storage",
    "store-control",
    "txn",
];

/// The identifiers that must not appear in a core module. A core is a pure state machine, so it
/// must not block, spawn tasks or read the clock.
const NOT_IN_CORES: [&str; 16] = [
    "async",
    "await",
    "block_on",
    "Condvar",
    "crossbeam_channel",
    "Instant",
    "JoinHandle",
    "mpsc",
    "recv",
    "recv_timeout",
    "sleep",
    "spawn",
    "SystemTime",
    "thread",
    "tokio",
    "tonic",
];

/// The crates that may contain unsafe code.
const UNSAFE_CRATES: [&str; 3] = ["allocator", "engine", "runtime"];

/// Prefixes of machine-specific absolute paths, such as home directories. Each prefix is written in
/// two halves, so that tidy does not report this file itself.
const MACHINE_PATHS: [&str; 4] =
    [concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/wo", "rk/"), concat!("/Us", "ers/")];

/// Runs the per-file checks on all files.
pub(super) fn check(files: &[File]) -> Vec<Finding> {
    files.iter().flat_map(check_file).collect()
}

fn check_file(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    if file.bytes > FILE_BYTES_MAX {
        findings.push(Finding::new(
            &file.path,
            format!(
                "the file has {} bytes, which exceeds the limit of {FILE_BYTES_MAX}",
                file.bytes
            ),
        ));
    }

    first_line(file, &mut findings);
    todo_markers(file, &mut findings);
    machine_paths(file, &mut findings);
    if file.is_rust() {
        let code = code_only(file.text.as_deref().unwrap_or_default());
        unsafe_code(file, &code, &mut findings);
        core(file, &code, &mut findings);
    }
    findings
}

fn first_line(file: &File, findings: &mut Vec<Finding>) {
    let first = file.text.as_deref().unwrap_or_default().lines().next().unwrap_or_default();
    if file.is_rust() && !first.starts_with("//!") {
        findings.push(Finding::new(
            &file.path,
            "the file does not begin with //! and a module description",
        ));
    }
    let in_golden = file.path.split('/').any(|dir| dir == "golden");
    if in_golden && !file.is_rust() && !first.starts_with('#') {
        findings.push(Finding::new(
            &file.path,
            "the golden file does not begin with a # comment that says what it tests",
        ));
    }
}

/// Requires every to-do marker to reference an issue, so that the work is tracked.
fn todo_markers(file: &File, findings: &mut Vec<Finding>) {
    for (number, line) in file.lines() {
        for marker in [concat!("TO", "DO"), concat!("FIX", "ME")] {
            for (at, _) in line.match_indices(marker) {
                let end = &line[at + marker.len()..];
                let digits =
                    end.strip_prefix("(#").map(|rest| rest.split(')').next().unwrap_or_default());
                let has_issue = digits.is_some_and(|digits| {
                    !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())
                });
                let is_word = !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_')
                    && !end.starts_with(|c: char| c.is_alphanumeric() || c == '_');

                if is_word && !has_issue {
                    let location = format!("{}:{number}", file.path);
                    findings.push(Finding::new(
                        location,
                        format!("{marker} without an issue number; write it as in {marker}(#12)"),
                    ));
                }
            }
        }
    }
}

fn machine_paths(file: &File, findings: &mut Vec<Finding>) {
    for (number, line) in file.lines() {
        for path in MACHINE_PATHS {
            let is_start = |at: usize| {
                !line[..at].ends_with(|c: char| c.is_alphanumeric() || "_-./}~".contains(c))
            };
            if line.match_indices(path).any(|(at, _)| is_start(at)) {
                findings.push(Finding::new(
                    format!("{}:{number}", file.path),
                    format!("machine-specific path {path}…"),
                ));
            }
        }
    }
}

fn crate_of(path: &str) -> Option<&str> {
    path.strip_prefix("crates/")?.split('/').next()
}

fn unsafe_code(file: &File, code: &str, findings: &mut Vec<Finding>) {
    let krate = crate_of(&file.path);
    if krate.is_some_and(|krate| UNSAFE_CRATES.contains(&krate)) {
        return;
    }
    for (number, _) in names(code).filter(|(_, name)| *name == "unsafe") {
        findings.push(Finding::new(
            format!("{}:{number}", file.path),
            "unsafe code outside the allocator, engine and runtime crates",
        ));
    }
    let is_root = file.path.ends_with("/src/lib.rs")
        || file.path.ends_with("/src/main.rs")
        || file.path.contains("/src/bin/");
    if is_root && !code.contains("#![forbid(unsafe_code)]") {
        findings.push(Finding::new(&file.path, "crate root without #![forbid(unsafe_code)]"));
    }
}

fn core(file: &File, code: &str, findings: &mut Vec<Finding>) {
    let Some(krate) = crate_of(&file.path).filter(|krate| CORE_CRATES.contains(krate)) else {
        return;
    };
    let Some(inside) = file.path.strip_prefix(&format!("crates/{krate}/src/")) else { return };
    let is_shell = inside.split('/').any(|part| part == "shell" || part == "shell.rs");
    let is_test = inside
        .split('/')
        .any(|part| ["tests.rs", "tests", "testing.rs", "testing"].contains(&part));
    if is_shell || is_test {
        return;
    }

    for (number, name) in names(without_tests(code)).filter(|(_, name)| NOT_IN_CORES.contains(name))
    {
        let location = format!("{}:{number}", file.path);
        findings.push(Finding::new(
            location,
            format!("a core module uses `{name}`, which is only allowed under shell/"),
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(path: &str, text: &str) -> Vec<String> {
        check(&[File::fake(path, text)])
            .into_iter()
            .map(|finding| format!("{} {}", finding.location, finding.message))
            .collect()
    }

    fn assert_finds(path: &str, text: &str, message: &str) {
        let messages = messages(path, text);
        assert!(messages.len() == 1 && messages[0].contains(message), "{messages:?}");
    }

    #[test]
    fn reports_each_rule_violation() {
        assert_finds("crates/types/src/a.rs", "fn f() {}", "does not begin with //!");
        assert_finds("crates/raft/tests/golden/a.txt", "tick 1\n", "does not begin with a #");
        assert_finds(
            "docs/a.md",
            concat!("x\nTO", "DO later"),
            concat!("docs/a.md:2 TO", "DO without an issue"),
        );
        assert_finds("docs/a.md", concat!("TO", "DO(#)"), "without an issue");
        assert_finds("docs/a.md", concat!("see /ro", "ot/x"), "machine-specific path");
        assert_finds("crates/types/src/a.rs", "//! A\nunsafe {}", "a.rs:2 unsafe code");
        assert_finds("crates/types/src/lib.rs", "//! A\n", "without #![forbid(unsafe_code)]");
        assert_finds(
            "crates/storage/src/a.rs",
            "//! A\nasync fn f() {}",
            "a.rs:2 a core module uses `async`",
        );
        assert_finds(
            "crates/storage/src/a.rs",
            "//! A\nuse std::thread;",
            "a core module uses `thread`",
        );

        let large = File { bytes: FILE_BYTES_MAX + 1, ..File::fake("docs/a.md", "") };
        assert!(check(&[large])[0].message.contains("bytes"));
    }

    #[test]
    fn accepts_valid_files() {
        for (path, text) in [
            ("crates/raft/tests/golden/a.txt", "# A property.\ntick 1\n"),
            ("docs/a.md", concat!("TO", "DO(#12) and TO", "DOs, ~/ro", "ot/x")),
            ("crates/engine/src/a.rs", "//! A\nunsafe {}"),
            ("crates/types/src/lib.rs", "//! unsafe\n#![forbid(unsafe_code)]\n"),
            ("crates/storage/src/shell/a.rs", "//! A\nasync fn f() {}"),
            ("crates/storage/src/shell.rs", "//! A\nasync fn f() {}"),
            (
                "crates/storage/src/a.rs",
                "//! async\n// thread\n#[cfg(test)]\nmod tests { use std::thread; }",
            ),
            ("crates/storage/tests/a.rs", "//! A\nuse std::thread;"),
            ("crates/server/src/a.rs", "//! A\nasync fn f() {}"),
        ] {
            assert_eq!(messages(path, text), Vec::<String>::new(), "{path}");
        }
    }
}
