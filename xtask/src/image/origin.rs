//! Determines the Git revision and timestamp for image and package metadata.

use std::env;
use std::process::Command;

use anyhow::{Context, Result};

use crate::progress::note;
use crate::{child, paths};

#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// The commit hash, with `-dirty` if there are uncommitted changes.
    pub(crate) revision: Option<String>,
    /// Commit time in Unix seconds. The build time would not be reproducible.
    pub(crate) created: i64,
}

/// Reads the origin from Git. `SOURCE_DATE_EPOCH` overrides the timestamp.
pub(crate) fn find() -> Result<Origin> {
    let revision = git(&["describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]);
    let revision = revision.inspect_err(|error| note(&format!("the commit is unknown: {error:#}")));
    let epoch = env::var("SOURCE_DATE_EPOCH").ok().filter(|text| !text.is_empty());
    let created = match (epoch, &revision) {
        (Some(text), _) => text.parse().with_context(|| {
            format!("invalid SOURCE_DATE_EPOCH {text:?}: expected Unix seconds")
        })?,
        (None, Ok(_)) => git(&["log", "-1", "--format=%ct"])?.parse()?,
        (None, Err(_)) => 0,
    };
    Ok(Origin { revision: revision.ok(), created })
}

fn git(arguments: &[&str]) -> Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(paths::root());
    Ok(child::output(&mut git)?.trim().to_owned())
}
