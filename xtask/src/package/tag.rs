//! Checks that a Git tag names the version of these sources.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::VERSION;
use crate::paths;

const CHART: &str = "manifests/helm/kube-vip/Chart.yaml";

pub(super) fn check(tag: &str) -> Result<()> {
    ensure!(
        tag.strip_prefix('v') == Some(VERSION),
        "the tag is {tag}, but Cargo.toml has version {VERSION}; tag v{VERSION}, or change the version"
    );

    for (path, prefix) in [(CHART, "version:"), (CHART, "appVersion:"), ("CHANGELOG.md", "##")] {
        let text = fs::read_to_string(paths::root().join(path)).context(path)?;
        let wanted = format!("{prefix} {VERSION}");
        ensure!(
            text.lines().any(|line| line.trim_end() == wanted),
            "{path} lacks the line {wanted:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_versions_tag_is_accepted() {
        check(&format!("v{VERSION}")).unwrap();
        for tag in [VERSION, "v0.0.1", &format!("v{VERSION}-rc1")] {
            assert!(check(tag).is_err(), "{tag}");
        }
    }
}
