//! Checks that the figures which the README repeats match the pages that they come from.

use super::{File, Finding};

const README: &str = "README.md";
const BENCHMARKS: &str = "docs/reference/benchmarks.md";
const TESTING: &str = "docs/internals/testing.md";

pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let text = |path: &str| {
        let file = files.iter().find(|file| file.path == path);
        file.and_then(|file| file.text.as_deref()).unwrap_or_default()
    };
    let readme = text(README);

    let mut findings = Vec::new();
    for (page, copies) in [(BENCHMARKS, benchmark_rows(readme)), (TESTING, suite_results(readme))] {
        if copies.is_empty() {
            findings.push(Finding::new(README, format!("found no figure from {page} to check")));
        }
        for copy in copies.into_iter().filter(|copy| !text(page).contains(copy)) {
            findings.push(Finding::new(README, format!("{page} does not contain \"{copy}\"")));
        }
    }
    findings
}

/// Returns the table rows of the section "Performance".
fn benchmark_rows(readme: &str) -> Vec<&str> {
    let lines = readme.lines().skip_while(|line| *line != "## Performance").skip(1);
    lines.take_while(|line| !line.starts_with("## ")).filter(|line| line.starts_with('|')).collect()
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
        let readme = format!("[7 of 8]({TESTING}#tidb)\n## Performance\n| Puts | 3 |\n## A\n| b |");
        let count = |readme, benchmarks, testing| {
            let pages = [(README, readme), (BENCHMARKS, benchmarks), (TESTING, testing)];
            check(&pages.map(|(path, text)| File::fake(path, text))).len()
        };

        assert_eq!(count(&readme, "| Puts | 3 |", "7 of 8 pass"), 0);
        assert_eq!(count(&readme, "| Puts | 4 |", "7 of 8 pass"), 1);
        assert_eq!(count(&readme, "| Puts | 3 |", "8 of 8 pass"), 1);
        assert_eq!(count("", "", ""), 2);
    }
}
