//! Checks that the README repeats the result of TiDB's test suite correctly.

use super::{File, Finding};

const README: &str = "README.md";
const TESTING: &str = "docs/internals/testing.md";

pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let text = |path: &str| {
        let file = files.iter().find(|file| file.path == path);
        file.and_then(|file| file.text.as_deref()).unwrap_or_default()
    };
    let copies = suite_results(text(README));
    if copies.is_empty() {
        return vec![Finding::new(README, format!("found no figure from {TESTING} to check"))];
    }

    let outdated = copies.into_iter().filter(|copy| !text(TESTING).contains(copy));
    outdated.map(|copy| Finding::new(README, format!("{TESTING} lacks \"{copy}\""))).collect()
}

/// Returns the text of each link to the results of TiDB's test suite.
fn suite_results(readme: &str) -> Vec<&str> {
    let target = format!("]({TESTING}#tidb)");
    readme.match_indices(&target).filter_map(|(end, _)| readme[..end].rsplit('[').next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_each_outdated_copy() {
        let readme = format!("[7 of 8]({TESTING}#tidb)");
        let count = |readme, testing| {
            let pages = [(README, readme), (TESTING, testing)];
            check(&pages.map(|(path, text)| File::fake(path, text))).len()
        };

        assert_eq!(count(&readme, "7 of 8 pass"), 0);
        assert_eq!(count(&readme, "8 of 8 pass"), 1);
        assert_eq!(count("", ""), 1);
    }
}
