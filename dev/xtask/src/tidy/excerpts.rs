//! Checks that the lessons quote the sources and the golden files exactly.
//!
//! Each `rust` or `text` block must follow a link to its file. The line `// ...` omits lines.

use super::{File, Finding};

pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for page in files.iter().filter(|file| file.path.starts_with("docs/course/")) {
        let parts: Vec<_> = page.text.as_deref().unwrap_or_default().split("```").collect();
        for [prose, block] in parts.as_chunks().0 {
            let Some(("rust" | "text", excerpt)) = block.split_once('\n') else { continue };
            let link = prose.rsplit_once("](../../").and_then(|(_, link)| link.split_once(')'));
            let source = link.and_then(|(path, _)| files.iter().find(|file| file.path == path));

            if !source.and_then(|file| file.text.as_deref()).is_some_and(|it| quotes(excerpt, it)) {
                let first = excerpt.lines().next().unwrap_or_default();
                let message =
                    format!("the excerpt \"{first}\" differs from the file linked above it");
                findings.push(Finding::new(&page.path, message));
            }
        }
    }
    findings
}

/// Returns whether `source` has the lines of `excerpt` in order, apart from their indentation.
fn quotes(excerpt: &str, source: &str) -> bool {
    let excerpt: Vec<_> = excerpt.lines().map(str::trim).collect();
    let source: Vec<_> = source.lines().map(str::trim).collect();

    let mut rest = &source[..];
    for part in excerpt.split(|line| *line == "// ...").filter(|part| !part.is_empty()) {
        let Some(at) = rest.windows(part.len()).position(|lines| lines == part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_reordered_or_unlinked_excerpt_is_found() {
        let findings = |path: &str, excerpt: &str| {
            let page = format!("See [it](../../{path}):\n```rust\n{excerpt}\n```\n");
            check(&[File::fake("docs/course/1.md", &page), File::fake("a.rs", "a\n  b\nc\nd")])
                .len()
        };
        assert_eq!(findings("a.rs", "a\nb\n// ...\nd"), 0);
        assert_eq!(findings("a.rs", "a\nb\nd"), 1);
        assert_eq!(findings("a.rs", "d\n// ...\na"), 1);
        assert_eq!(findings("b.rs", "a"), 1);
    }
}
