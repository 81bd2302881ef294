//! Checks links in Markdown files, and references to pages in other text files, anchors included.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::paths;

/// Prefixes of page references in non-Markdown files, relative to the repository root.
const PAGES: [&str; 4] = ["docs/", "manifests/", "README.md", "CHANGELOG.md"];

/// Fails with a list of all broken links. External URLs are not fetched.
pub(crate) fn check() -> Result<()> {
    let broken = broken(&paths::root())?;
    ensure!(broken.is_empty(), "broken links:\n      {}", broken.join("\n      "));
    Ok(())
}

/// One line for each broken link below `root`.
fn broken(root: &Path) -> Result<Vec<String>> {
    let mut broken = Vec::new();
    // The tests in this file have broken references on purpose.
    for file in files(root)?.iter().filter(|file| !file.ends_with("xtask/src/links.rs")) {
        let bytes = fs::read(file).with_context(|| format!("failed to read {}", file.display()))?;
        let Ok(text) = String::from_utf8(bytes) else { continue };
        let (base, targets) = if is_markdown(file) {
            (file.parent().unwrap_or(root), links(&text))
        } else {
            (root, references(&text))
        };
        for (line, target) in targets {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if path.is_empty() { file.clone() } else { base.join(path) };
            if let Some(problem) = problem(&path, anchor)? {
                let name = file.strip_prefix(root).unwrap_or(file).display();
                broken.push(format!("{name}:{line}: {target}: {problem}"));
            }
        }
    }
    Ok(broken)
}

fn problem(path: &Path, anchor: &str) -> Result<Option<&'static str>> {
    if !path.exists() {
        return Ok(Some("no such file"));
    }
    if anchor.is_empty() || !is_markdown(path) {
        return Ok(None);
    }
    let page =
        fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    Ok((!anchors(&page).contains(anchor)).then_some("no such heading"))
}

/// All regular files, sorted, without build output and Git's data.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let context = || format!("failed to list {}", directory.display());
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(context)? {
        let entry = entry.with_context(context)?;
        let (name, kind) = (entry.file_name(), entry.file_type().with_context(context)?);
        if name == "target" || name == ".git" {
            continue;
        }
        if kind.is_dir() {
            found.extend(files(&entry.path())?);
        } else if kind.is_file() {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The lines outside fenced code blocks, with their numbers.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        fenced ^= is_fence;
        !fenced && !is_fence
    })
}

/// Line and target of each inline link to a local file or heading.
fn links(page: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (number, line) in prose(page) {
        let outside_code = line.split('`').step_by(2);
        for rest in outside_code.flat_map(|part| part.split("](").skip(1)) {
            let target = rest.split([')', ' ']).next().unwrap_or_default();
            if !target.contains(':') {
                found.push((number, target));
            }
        }
    }
    found
}

/// Line and target of each page that a comment or message names.
fn references(text: &str) -> Vec<(usize, &str)> {
    let ends_path = |c: char| !c.is_ascii_alphanumeric() && !"/._-#".contains(c);
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| line.contains(".md")) {
        for word in line.split(ends_path).map(|word| word.trim_end_matches('.')) {
            if word.contains(".md") && PAGES.iter().any(|start| word.starts_with(start)) {
                found.push((number, word));
            }
        }
    }
    found
}

/// The anchors that GitHub gives to a page's headings. Repeated headings are numbered.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    let mut found = BTreeSet::new();
    for (_, line) in prose(page).filter(|(_, line)| line.starts_with('#')) {
        let Some(title) = line.trim_start_matches('#').strip_prefix(' ') else { continue };
        let mut anchor = title.trim().to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let count = counts.entry(anchor.clone()).or_default();
        found.insert(if *count == 0 { anchor } else { format!("{anchor}-{count}") });
        *count += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_become_anchors() {
        let page = "# Go's `rp_filter`, v1.2\n## A\n```sh\n# comment\n```\n### A\n#tag\n";
        assert_eq!(Vec::from_iter(anchors(page)), ["a", "a-1", "gos-rp_filter-v12"]);
    }

    #[test]
    fn code_and_urls_are_not_links() {
        let page = "[`a`](a.md#x) `f[0](b)` [c](https://c)\n```\n[d](d)\n```\n[e](#e \"title\")";
        assert_eq!(links(page), [(1, "a.md#x"), (5, "#e")]);
    }

    #[test]
    fn references_end_before_punctuation() {
        let text = "See docs/a.md#b-c.\n(`README.md`), docs/a.json, https://c/docs/d.md";
        assert_eq!(references(text), [(1, "docs/a.md#b-c"), (2, "README.md")]);
    }

    #[test]
    fn missing_files_and_headings_are_reported() -> Result<()> {
        let root = std::env::temp_dir().join(format!("kube-vip-links-{}", std::process::id()));
        for (name, text) in [
            ("docs/a.md", "# A\n[1](#a) [2](#b) [3](../src/b.rs#L1) [4](src/b.rs) [5](../src)"),
            ("src/b.rs", "// docs/a.md#a, docs/a.md#c and docs/c.md"),
            ("target/c.md", "[1](skipped.md)"),
        ] {
            let path = root.join(name);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(path, text)?;
        }
        let found = broken(&root);
        fs::remove_dir_all(&root)?;
        assert_eq!(
            found?,
            [
                "docs/a.md:2: #b: no such heading",
                "docs/a.md:2: src/b.rs: no such file",
                "src/b.rs:1: docs/a.md#c: no such heading",
                "src/b.rs:1: docs/c.md: no such file",
            ]
        );
        Ok(())
    }

    #[test]
    fn the_repository_has_no_broken_links() -> Result<()> {
        check()
    }
}
