//! Checks that every mutant is tested. A mutant must be in one of the lists that the simulator
//! runs, or a test must name it. Every listed mutant must also exist in the code.

use std::collections::{BTreeMap, BTreeSet};

use super::{File, Finding, lexer::without_tests};

pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut defined = BTreeMap::new();
    let mut listed = BTreeMap::new();
    let mut named_in_tests = BTreeSet::new();

    for file in files.iter().filter(|file| file.is_rust() && file.path.starts_with("crates/")) {
        let text = file.text.as_deref().unwrap_or_default();
        let is_test = file.path.contains("/tests/") || file.path.ends_with("/tests.rs");
        let product = if is_test { "" } else { without_tests(text) };
        named_in_tests.extend(text[product.len()..].split('"'));

        for name in first_arguments(product, "mutant!(") {
            defined.insert(name, &file.path);
        }
        if file.path.ends_with("/mutants.rs") {
            for name in first_arguments(product, "(") {
                if listed.insert(name, &file.path).is_some() {
                    findings.push(Finding::new(&file.path, format!("{name} is listed twice")));
                }
            }
        }
    }

    for (name, path) in &defined {
        if !listed.contains_key(name) && !named_in_tests.contains(name) {
            findings.push(Finding::new(*path, format!("no list or test names the mutant {name}")));
        }
    }
    for (name, path) in listed {
        if !defined.contains_key(name) {
            findings.push(Finding::new(path, format!("the mutant {name} does not exist")));
        }
    }
    findings
}

/// Returns the string literals that directly follow `opening`.
fn first_arguments<'a>(text: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(opening)
        .skip(1)
        .filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_untested_missing_and_repeated_mutants() {
        let files = [
            File::fake("crates/x/src/x.rs", r#"mutant!("a"); mutant!("b"); mutant!("c");"#),
            File::fake("crates/x/src/mutants.rs", r#"[("a", "c"), ("a", ""), ( "d", "")]"#),
            File::fake("crates/x/tests/x.rs", r#"set_mutant(Some("b"))"#),
        ];

        let messages: Vec<_> = check(&files).into_iter().map(|finding| finding.message).collect();
        assert_eq!(
            messages,
            [
                "a is listed twice",
                "no list or test names the mutant c",
                "the mutant d does not exist"
            ]
        );
    }
}
