//! Enforces the layout of the agent, and the dependency order of its modules.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A module uses only those of earlier layers: there is no cycle, and no driver or feature calls another. The longest
/// entry that matches a module counts, and `*` is any one feature.
const LAYERS: &[&[&str]] = &[
    &["config", "file", "instance", "manifest", "plan", "settings", "testing", "text", "view"],
    &["linux", "sources::peer_annotation", "status::columns"],
    &["status::finding"],
    &["status::condition"],
    &["features::*::status", "sources::preflight"],
    &[
        "drivers::addresses",
        "drivers::announce",
        "drivers::dataplane",
        "drivers::proxy",
        "sources",
        "status",
    ],
    // These read the data plane's maps.
    &["drivers::peers", "sources::ebpf_events", "tools::explain"],
    &["connections", "drivers"],
    &["features::events", "features::interface"],
    &["features::*"],
    &["features"],
    &["status::diagnosis", "status::metrics", "status::table"],
    &["election", "status::api", "status::http", "tools"],
    &["agent", "fuzzing"],
    &["logging"],
    &["cli", "lib", "main"],
];

/// The layer of a path, and the part of it that is listed there.
fn locate(path: &str) -> (usize, String) {
    let names: Vec<_> = path.split("::").collect();
    let is_feature = |name: &str| source().join("features").join(name).is_dir() && !name.is_empty();
    let entries =
        LAYERS.iter().enumerate().flat_map(|(layer, all)| all.iter().map(move |it| (layer, it)));
    let matches = entries.filter_map(|(layer, entry)| {
        let prefix = names.get(..entry.split("::").count())?;
        let mut pairs = entry.split("::").zip(prefix);
        pairs
            .all(|(listed, name)| listed == *name || listed == "*" && is_feature(name))
            .then(|| (layer, prefix.join("::")))
    });
    matches
        .max_by_key(|(_, module)| module.len())
        .unwrap_or_else(|| panic!("{path} is in none of LAYERS"))
}

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Each module below `root`, with its code without comments and unit tests.
fn modules(root: &Path) -> Vec<(String, String)> {
    let (mut open, mut found) = (vec![root.to_owned()], Vec::new());
    while let Some(path) = open.pop() {
        let name = path.strip_prefix(root).unwrap().to_str().unwrap().replace('/', "::");
        if path.is_dir() {
            open.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if let Some(name) = name.strip_suffix(".rs").filter(|it| !it.contains("tests")) {
            let text = fs::read_to_string(&path).unwrap();
            let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
            let code: Vec<_> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
            found.push((name.trim_end_matches("::mod").to_owned(), code.join("\n")));
        }
    }
    found
}

/// The paths in `code`, with each list of a `use` expanded.
fn paths(code: &str) -> Vec<String> {
    let (mut found, mut rest) = (Vec::new(), code);
    while !rest.is_empty() {
        let is_part = |c: char| c.is_alphanumeric() || "_:".contains(c);
        let (path, after) = rest.split_at(rest.find(|c| !is_part(c)).unwrap_or(rest.len()));
        match after.strip_prefix('{').filter(|_| path.ends_with("::")) {
            Some(list) => {
                let items = list.split('}').next().unwrap().split(',');
                let items = items.filter_map(|it| it.split_whitespace().next());
                found.extend(items.map(|item| format!("{path}{item}")));
            }
            None => found.extend(path.contains("::").then(|| path.to_owned())),
        }
        rest = after.trim_start_matches(|c| !is_part(c));
    }
    found
}

/// The paths from the crate's root that the code of `module` references. The registry is usually imported.
fn references(module: &str, code: &str) -> Vec<String> {
    let resolve = |path: &String| {
        let (mut base, mut rest) = (Vec::from_iter(module.split("::")), path.as_str());
        while let Some(below) = rest.strip_prefix("super::") {
            base.pop();
            rest = below;
        }
        match rest.strip_prefix("crate::") {
            Some(path) => Some(path.to_owned()),
            None if rest != path => Some([&base[..], &[rest]].concat().join("::")),
            None if !path.starts_with("features::") => None,
            None if code.contains("plan::features;") || code.contains("plan::features::{self") => {
                Some(format!("plan::{path}"))
            }
            None => Some(path.clone()),
        }
    };
    paths(code).iter().filter_map(resolve).collect()
}

#[test]
fn modules_use_only_earlier_layers() {
    assert_eq!(
        references(
            "x::y::z",
            "use crate::a::{b, c::D,};super::super::e_f::g(features::h::I, j::K)"
        ),
        ["a::b", "a::c::D", "x::e_f::g", "features::h::I"]
    );
    let mut wrong = Vec::new();
    for (module, code) in modules(&source()) {
        // Its inline module only repeats exports.
        if module == "lib" {
            continue;
        }
        let (own, unit) = locate(&module);
        for (layer, other) in references(&module, &code).iter().map(|path| locate(path)) {
            if other != unit && layer >= own.max(1) {
                wrong.push(format!("{module} uses {other}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn features_are_used_only_through_their_registry() {
    for (module, code) in modules(&source()) {
        let is_exempt = ["features", "fuzzing", "logging", "status::model"]
            .iter()
            .any(|it| module.starts_with(it));
        let named = references(&module, &code).into_iter().find(|path| {
            locate(path).1.starts_with("features::") || planned_feature(path).is_some()
        });
        assert!(is_exempt || named.is_none(), "{module} uses {named:?}");
    }
}

/// The feature in whose pure part a path ends.
fn planned_feature(path: &str) -> Option<&str> {
    let name = path.strip_prefix("plan::features::")?.split("::").next()?;
    source().join("features").join(name).is_dir().then_some(name)
}

/// Tunnels and sublinks are interfaces, on which the core places addresses and finds paths.
#[test]
fn the_plan_names_only_features_that_create_interfaces() {
    for (module, code) in modules(&source().join("../../kube-vip-plan/src")) {
        let references = references(&module, &code);
        let mut named = references.iter().filter_map(|path| planned_feature(path));
        let named = named.find(|name| !["wireguard", "sublinks"].contains(name));
        assert!(module.starts_with("plan::features") || named.is_none(), "{module} uses {named:?}");
    }
}

/// CONTRIBUTING.md lists these places.
#[test]
fn the_example_feature_is_named_in_few_places() {
    let mut found = Vec::new();
    for package in
        ["kube-vip", "kube-vip-config", "kube-vip-kubernetes", "kube-vip-plan", "kube-vip-types"]
    {
        for (module, code) in modules(&source().join(format!("../../{package}/src"))) {
            let is_expected = ["upnp", "settings", "fuzzing"].iter().any(|it| module.contains(it));
            let names = ["upnp", "portforwards", "kube-vip-forwards"];
            if !is_expected && names.iter().any(|name| code.to_lowercase().contains(name)) {
                found.push(format!("{package} {module}"));
            }
        }
    }
    let registries =
        ["kube-vip features", "kube-vip status::condition::codes", "kube-vip-plan plan::features"];
    let released_names = [
        "kube-vip status::model",
        "kube-vip-config config",
        "kube-vip-config config::network",
        "kube-vip-plan plan::desired",
    ];
    let mut expected = [&registries[..], &released_names, &["kube-vip-types store"]].concat();
    expected.sort_unstable();
    found.sort_unstable();
    assert_eq!(found, expected);
}

/// The types that the plan shares with these packages belong in `kube-vip-types`.
#[test]
fn the_plan_depends_on_no_client_or_protocol_library() {
    const FORBIDDEN: &[&str] = &[
        "aya",
        "dhcproto",
        "hyper",
        "kube",
        "kube-vip-dhcp",
        "kube-vip-kubernetes",
        "kube-vip-quorum",
        "openraft",
        "rustls",
        "snow",
    ];

    let output = Command::new(env!("CARGO"))
        .current_dir(source())
        .args([
            "tree",
            "--frozen",
            "--package=kube-vip-plan",
            "--edges=normal,build",
            "--prefix=none",
        ])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).unwrap();
    let packages: Vec<_> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(packages.contains(&"kube-vip-config"), "{tree}");
    for package in FORBIDDEN {
        assert!(!packages.contains(package), "the plan depends on {package}");
    }
}
