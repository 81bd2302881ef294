//! Finds exported items whose types have changed, which cargo-semver-checks does not look at.
//!
//! It compares parameters, results, fields, constants and aliases, but neither lifetimes nor the bounds of named
//! type parameters.

mod exports;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use self::exports::{Exports, Item};
use self::tokens::Token;
use crate::rustdoc;

/// The types of one version's exported items, by each of their public paths.
pub(crate) struct Signatures(BTreeMap<String, Vec<Token>>);

/// The first difference in an item's types.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) path: String,
    pub(crate) old: String,
    pub(crate) new: String,
}

impl Signatures {
    /// Reads a directory with rustdoc's JSON for each library.
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let mut libraries = Vec::new();
        for entry in directory.read_dir()? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                libraries.push(rustdoc::read(&path)?);
            }
        }
        Ok(Self::of(&libraries))
    }

    fn of(libraries: &[Value]) -> Self {
        let exports = Exports::find(libraries);

        let mut signatures = BTreeMap::new();
        for (path, item) in exports.items() {
            let types = types_of(*item);
            if !types.is_empty() {
                let tokens = tokens::flatten(&exports, item.library, &types);
                signatures.insert(path.clone(), tokens);
            }
        }
        Self(signatures)
    }

    /// Ignores removed items, which cargo-semver-checks reports.
    pub(crate) fn changes_since(&self, released: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (path, old) in &released.0 {
            if let Some(new) = self.0.get(path)
                && let Some((old, new)) = tokens::first_difference(old, new)
            {
                changes.push(Change { path: path.clone(), old, new });
            }
        }
        changes
    }

    /// Whether both versions have this item, with the same types.
    pub(crate) fn agrees_with(&self, other: &Self, path: &str) -> bool {
        let (Some(own), Some(other)) = (self.0.get(path), other.0.get(path)) else {
            return false;
        };
        tokens::first_difference(own, other).is_none()
    }
}

fn types_of(item: Item<'_>) -> Vec<&Value> {
    match item.kind() {
        ("function", function) => {
            let parameters = function["sig"]["inputs"].as_array().into_iter().flatten();

            // Each parameter is a name and a type.
            let mut types: Vec<_> = parameters.map(|parameter| &parameter[1]).collect();
            types.push(&function["sig"]["output"]);
            types.push(&function["header"]["is_async"]);
            types
        }
        ("struct_field", field) => vec![field],
        ("constant" | "static" | "assoc_const" | "type_alias", inner) => vec![&inner["type"]],
        _ => Vec::new(),
    }
}
