//! Generates an SBOM (`CycloneDX` 1.5) of the agent's crates.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::VERSION;
use crate::child;

pub(super) fn generate(time: i64) -> Result<String> {
    let mut cargo = child::cargo();
    cargo.args(["metadata", "--format-version", "1", "--locked"]);
    let metadata: Value = serde_json::from_str(&child::output(&mut cargo)?)?;
    let used = used(&metadata)?;
    let packages = metadata["packages"].as_array().context("no packages in cargo metadata")?;
    let packages =
        packages.iter().filter(|it| it["id"].as_str().is_some_and(|id| used.contains(id)));
    let component = |it: &Value| {
        let [name, version] = ["name", "version"].map(|key| it[key].as_str().unwrap_or_default());
        json!({
            "type": "library",
            "name": name,
            "version": version,
            "licenses": [{ "expression": it["license"].as_str().unwrap_or("NOASSERTION") }],
            "purl": format!("pkg:cargo/{name}@{version}"),
        })
    };
    let components: Vec<Value> = packages.map(component).collect();
    let bill = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": Timestamp::from_second(time)?.to_string(),
            "component": { "type": "application", "name": "kube-vip", "version": VERSION },
        },
        "components": components,
    });
    Ok(serde_json::to_string_pretty(&bill)?)
}

/// Package ids of the agent's transitive dependencies, excluding build and dev dependencies.
fn used(metadata: &Value) -> Result<BTreeSet<&str>> {
    let nodes =
        metadata["resolve"]["nodes"].as_array().context("no dependency graph in cargo metadata")?;
    let packages = metadata["packages"].as_array().context("no packages in cargo metadata")?;
    let agent = packages.iter().find(|it| it["name"] == "kube-vip");
    let agent =
        agent.and_then(|it| it["id"].as_str()).context("kube-vip not found in cargo metadata")?;
    let (mut used, mut left) = (BTreeSet::new(), vec![agent]);
    while let Some(id) = left.pop() {
        if !used.insert(id) {
            continue;
        }
        let node = nodes.iter().find(|node| node["id"] == id);
        let all = node.and_then(|node| node["deps"].as_array()).into_iter().flatten();
        // Normal dependencies have a null kind.
        let linked = all.filter(|it| {
            it["dep_kinds"]
                .as_array()
                .is_some_and(|kinds| kinds.iter().any(|kind| kind["kind"].is_null()))
        });
        left.extend(linked.filter_map(|it| it["pkg"].as_str()));
    }
    Ok(used)
}
