//! Copies a crate's items into the rustdoc JSON of the crates that re-export them.
//!
//! cargo-semver-checks reads one crate at a time, and takes an item that has moved to another for a removed one.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Map, Value};

/// The fields whose numbers are IDs of items.
const ID_FIELDS: [&str; 8] =
    ["fields", "id", "implementations", "impls", "items", "parent", "tuple", "variants"];

/// The ID of the crate that a file describes.
const LOCAL_CRATE: u64 = 0;

/// Merges `library` into the other files of `directory`. A release may not have that library.
pub(crate) fn inline(directory: &Path, library: &str) -> Result<()> {
    let source_path = directory.join(format!("{library}.json"));
    if !source_path.exists() {
        return Ok(());
    }
    let source = read(&source_path)?;

    for entry in directory.read_dir()? {
        let path = entry?.path();
        if path == source_path || path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }

        let mut target = read(&path)?;
        if has_reexport(&target, library)? {
            merge(&mut target, &source)?;
            fs::write(&path, target.to_string())
                .with_context(|| format!("failed to write {}", path.display()))?;
        }
    }
    Ok(())
}

pub(crate) fn read(path: &Path) -> Result<Value> {
    let content = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
    serde_json::from_slice(&content).with_context(|| format!("failed to parse {}", path.display()))
}

fn table<'a>(document: &'a Value, name: &str) -> Result<&'a Map<String, Value>> {
    document[name].as_object().with_context(|| format!("rustdoc's JSON has no table `{name}`"))
}

fn has_reexport(document: &Value, library: &str) -> Result<bool> {
    for item in table(document, "index")?.values() {
        if let Some(id) = item["inner"]["use"]["id"].as_u64()
            && document["paths"][id.to_string()]["path"][0] == library
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Makes the items of `source` local to `target`. Only those that it re-exports get a public path.
fn merge(target: &mut Value, source: &Value) -> Result<()> {
    let numbering = Numbering::new(target, source)?;

    for name in ["index", "paths"] {
        for (id, entry) in table(source, name)? {
            let slot = &mut target[name][numbering.item_id(id.parse()?).to_string()];
            if slot.is_null() || entry["crate_id"] == LOCAL_CRATE {
                *slot = entry.clone();
                numbering.apply(slot, name);
            }
        }
    }

    for (id, entry) in table(source, "external_crates")? {
        target["external_crates"][Numbering::crate_id(id.parse()?).to_string()] = entry.clone();
    }
    Ok(())
}

/// Translates the source's IDs, since each file counts from 0.
struct Numbering {
    /// The target's IDs for the items that both files name.
    shared: BTreeMap<u64, u64>,
}

impl Numbering {
    /// Beyond the IDs of any file, and within their 32 bits.
    const OFFSET: u64 = 1 << 30;

    fn new(target: &Value, source: &Value) -> Result<Self> {
        let mut target_ids = BTreeMap::new();
        for (id, summary) in table(target, "paths")? {
            target_ids.insert(qualified_name(summary), id.parse()?);
        }

        let mut shared = BTreeMap::new();
        for (id, summary) in table(source, "paths")? {
            if let Some(target_id) = target_ids.get(&qualified_name(summary)) {
                shared.insert(id.parse()?, *target_id);
            }
        }
        Ok(Self { shared })
    }

    fn item_id(&self, id: u64) -> u64 {
        self.shared.get(&id).copied().unwrap_or(id + Self::OFFSET)
    }

    fn crate_id(id: u64) -> u64 {
        if id == LOCAL_CRATE { id } else { id + Self::OFFSET }
    }

    /// Translates all IDs in the value of `field`.
    fn apply(&self, value: &mut Value, field: &str) {
        if let Some(id) = value.as_u64() {
            if field == "crate_id" {
                *value = Self::crate_id(id).into();
            } else if ID_FIELDS.contains(&field) {
                *value = self.item_id(id).into();
            }
        } else if let Some(elements) = value.as_array_mut() {
            for element in elements {
                self.apply(element, field);
            }
        } else if let Some(members) = value.as_object_mut() {
            for (name, member) in members {
                // `links` maps the text of each link to an ID.
                self.apply(member, if field == "links" { "id" } else { name });
            }
        }
    }
}

/// Includes the kind, because a module and a function may have the same path.
fn qualified_name(summary: &Value) -> String {
    format!("{} {}", summary["kind"], summary["path"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `pub use types::Port;`
    fn target() -> Value {
        json!({
            "index": { "1": { "id": 1, "crate_id": 0, "inner": { "use": { "id": 2 } } } },
            "paths": {
                "2": { "crate_id": 1, "kind": "struct", "path": ["types", "Port"] },
                "3": { "crate_id": 1, "kind": "function", "path": ["types", "Port"] },
            },
            "external_crates": { "1": { "name": "types" } },
        })
    }

    /// `#[derive(Clone)] pub struct Port { pub number: u16 }`
    fn source() -> Value {
        json!({
            "index": {
                "0": { "id": 0, "crate_id": 0, "span": { "begin": [1, 2] }, "inner": {
                    "struct": { "kind": { "plain": { "fields": [1] } }, "impls": [2] },
                } },
                "1": { "id": 1, "crate_id": 0, "name": "number", "links": { "Port": 0 } },
                "2": { "id": 2, "crate_id": 0, "inner": { "impl": { "trait": { "id": 3 } } } },
            },
            "paths": {
                "0": { "crate_id": 0, "kind": "struct", "path": ["types", "Port"] },
                "3": { "crate_id": 1, "kind": "trait", "path": ["core", "Clone"] },
            },
            "external_crates": { "1": { "name": "core" } },
        })
    }

    fn merged() -> Value {
        let mut document = target();
        merge(&mut document, &source()).unwrap();
        document
    }

    #[test]
    fn a_reexport_leads_to_the_moved_type_with_its_fields_and_traits() {
        let document = merged();
        let index = &document["index"];
        let port = &index["2"]["inner"]["struct"];
        assert_eq!(document["paths"]["2"]["crate_id"], LOCAL_CRATE);

        let field = &index[port["kind"]["plain"]["fields"][0].to_string()];
        assert_eq!(field["name"], "number");
        assert_eq!(field["links"]["Port"], 2);

        let implementation = &index[port["impls"][0].to_string()]["inner"]["impl"];
        let summary = &document["paths"][implementation["trait"]["id"].to_string()];
        assert_eq!(summary["path"][1], "Clone");
        assert_eq!(document["external_crates"][summary["crate_id"].to_string()]["name"], "core");
    }

    #[test]
    fn merging_keeps_other_items_and_source_positions() {
        let document = merged();
        assert_eq!(document["index"]["1"], target()["index"]["1"]);
        assert_eq!(document["paths"]["3"], target()["paths"]["3"]);
        assert_eq!(document["index"]["2"]["span"], source()["index"]["0"]["span"]);
    }

    #[test]
    fn reexports_are_found_by_library() {
        assert!(has_reexport(&target(), "types").unwrap());
        assert!(!has_reexport(&target(), "core").unwrap());
    }
}
