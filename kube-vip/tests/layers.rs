//! Enforces the dependency order of the agent's modules.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// A module uses only those of earlier layers: there is no cycle, and no driver calls another or a source.
const LAYERS: [&[&str]; 9] = [
    &["config", "file", "instance", "manifest", "plan", "settings", "testing", "text", "view"],
    &["host", "logging", "netfilter", "peer_annotation"],
    &["preflight"],
    &[
        "address",
        "announce",
        "dataplane",
        "dhcp",
        "egress",
        "mirror",
        "proxy",
        "publish",
        "source",
        "sublinks",
        "upnp",
        "wireguard",
    ],
    // These read the data plane's maps.
    &["explain", "observe", "peers"],
    &["connections"],
    &["capture", "cleanup", "doctor", "election", "report", "top"],
    &["agent", "fuzzing"],
    &["cli", "lib", "main"],
];

fn layer(module: &str) -> usize {
    let found = LAYERS.iter().position(|layer| layer.contains(&module));
    found.unwrap_or_else(|| panic!("{module} is in none of LAYERS; add it"))
}

/// The code below a path, without comments and unit tests.
fn code(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|entry| code(&entry.unwrap().path())).collect();
    }
    if path.to_string_lossy().ends_with("tests.rs") {
        return String::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

/// The top-level modules that `code` references through `crate::`.
fn used(code: &str) -> BTreeSet<&str> {
    let paths = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split('}').next().unwrap().split(',').collect(),
        None => vec![rest],
    });
    let is_end = |c: char| !c.is_alphanumeric() && c != '_';
    paths.filter_map(|path| path.trim().split(is_end).next()).filter(|it| !it.is_empty()).collect()
}

#[test]
fn modules_use_only_earlier_layers() {
    assert_eq!(used("use crate::{a, b::C,};crate::d_e::f()"), ["a", "b", "d_e"].into());
    let mut wrong = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src")).unwrap() {
        let path = entry.unwrap().path();
        let (module, code) = (path.file_stem().unwrap().to_str().unwrap(), code(&path));
        let own = layer(module);
        let against = used(&code).into_iter().filter(|it| *it != module && layer(it) >= own.max(1));
        wrong.extend(against.map(|other| format!("{module} uses {other}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
