//! Checks that the test profile enables debug assertions in each crate that needs them. Unsafe code
//! needs them for the standard library's checks of its preconditions.

use super::{File, Finding};

const NEEDLES: [&str; 4] = ["debug_assert!", "debug_assert_", "debug_assertions", "unsafe {"];

pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let manifest =
        Vec::from_iter(files.iter().filter(|file| file.path == "Cargo.toml").flat_map(File::lines));
    let mut findings = Vec::new();

    // The rules of tidy mention the needles themselves.
    for file in files.iter().filter(|file| file.is_rust() && !file.path.contains("/tidy/")) {
        let package = file.path.split('/').nth(1).unwrap_or_default();
        let setting = format!("{package}.debug-assertions = true");
        let text = file.text.as_deref().unwrap_or_default();
        if NEEDLES.iter().any(|needle| text.contains(needle))
            && !manifest.iter().any(|(_, line)| *line == setting)
        {
            findings.push(Finding::new(&file.path, format!("add `{setting}` to the test profile")));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_an_assertion_that_would_never_run() {
        let findings = check(&[
            File::fake("Cargo.toml", "a.debug-assertions = true"),
            File::fake("crates/a/src/lib.rs", "debug_assert!(x);"),
            File::fake("crates/b/src/lib.rs", "debug_assert_eq!(x, y);"),
            File::fake("crates/c/src/lib.rs", "assert!(x);"),
        ]);
        assert_eq!(Vec::from_iter(findings.iter().map(|it| &it.location)), ["crates/b/src/lib.rs"]);
    }
}
