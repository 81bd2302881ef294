//! Checks that the documentation matches the code.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kube_vip::config::Config;
use kube_vip::file::{MANIFEST, SAMPLE};
use kube_vip::metrics::Definition;
use kube_vip_common::stats::Reason;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The text between the first `from` and the next `to`.
fn between<'a>(text: &'a str, from: &str, to: &str) -> &'a str {
    let (_, rest) = text.split_once(from).unwrap_or_else(|| panic!("no {from:?}"));
    rest.split_once(to).map_or(rest, |(inside, _)| inside)
}

/// The page with new content between the markers of one generated table.
fn with_table(page: &str, name: &str, table: &str) -> String {
    let (begin, end) = (format!("<!-- generated: {name} -->\n"), format!("<!-- end of {name} -->"));
    let (before, rest) = page.split_once(&begin).unwrap_or_else(|| panic!("no {begin:?}"));
    let (_, after) = rest.split_once(&end).unwrap_or_else(|| panic!("no {end:?}"));
    format!("{before}{begin}\n{table}\n{end}{after}")
}

fn counters() -> String {
    let mut table = String::from("| Counter | Meaning |\n|---|---|\n");
    for reason in Reason::ALL {
        table += &format!("| `{}` | {} |\n", reason.name(), reason.meaning().trim());
    }
    table
}

fn metrics() -> String {
    let mut table = String::from("| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n");
    for metric in Definition::all() {
        let kind = format!("{:?}", metric.kind).to_lowercase();
        let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let (labels, meaning) = (labels.join(", "), metric.help);
        table += &format!("| `{}` | {kind} | {labels} | {meaning} |\n", metric.name);
    }
    table
}

/// With `KUBE_VIP_WRITE_DOCS=1` the tables are written instead. One test, since they share a file.
#[test]
fn documented_counters_and_metrics_match_the_source() {
    let name = "docs/metrics.md";
    let page = with_table(&read(name), "counters", &counters());
    let page = with_table(&page, "metrics", &metrics());
    if std::env::var_os("KUBE_VIP_WRITE_DOCS").is_some() {
        fs::write(root().join(name), &page).expect(name);
    }
    assert!(read(name) == page, "{name} is outdated: run this test with KUBE_VIP_WRITE_DOCS=1");
}

#[test]
fn design_lists_each_map() {
    let programs = read("kube-vip-ebpf/src/maps/mod.rs");
    let flow_tables = read("kube-vip-ebpf/src/maps/flow_tables.rs");
    let text = read("kube-vip-ebpf/DESIGN.md");
    let table = between(&text, "## Maps\n", "\n## ");
    let maps: Vec<&str> = programs
        .lines()
        .filter_map(|line| line.strip_prefix("pub static "))
        .filter_map(|line| line.split_once(':'))
        .chain(
            flow_tables
                .lines()
                .filter(|line| line.contains("_REF:"))
                .filter_map(|line| line.trim().split_once(',')),
        )
        .map(|(name, _)| name)
        .collect();
    assert!(maps.len() > 10, "{maps:?}");
    for map in maps {
        assert!(table.contains(&format!("`{map}`")), "{map}");
    }
}

#[test]
fn pages_name_files_and_directories_that_exist() {
    let homes =
        ["", "kube-vip-ebpf/src", "kube-vip/src", "kube-vip-config/src", "kube-vip-plan/src"];
    let is_path = |word: &&str| {
        (word.ends_with(".rs") || word.ends_with('/')) && !word.contains(char::is_whitespace)
    };
    for page in [
        "docs/design.md",
        "kube-vip-ebpf/DESIGN.md",
        "kube-vip/DESIGN.md",
        "kube-vip-quorum/DESIGN.md",
        "kube-vip-kubernetes/DESIGN.md",
        "docs/develop.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "tests/README.md",
    ] {
        let text = read(page);
        for name in text.split('`').filter(is_path) {
            let found = homes.iter().any(|home| root().join(home).join(name).exists());
            assert!(found, "{page}: {name}");
        }
    }
}

/// With `KUBE_VIP_WRITE_DOCS=1` the page is written instead.
#[test]
fn documented_settings_match_the_settings_table() {
    let page = kube_vip::settings::page();
    if std::env::var_os("KUBE_VIP_WRITE_DOCS").is_some() {
        fs::write(root().join("docs/settings.md"), &page).expect("docs/settings.md");
    }
    assert!(
        read("docs/settings.md") == page,
        "docs/settings.md is outdated: run this test with KUBE_VIP_WRITE_DOCS=1"
    );
}

#[test]
fn documented_examples_are_valid_configurations() {
    Config::parse(SAMPLE, "the sample", "host").expect("the sample");

    // That page's example is the content of a Secret.
    for page in pages().iter().filter(|page| *page != "wireguard.md") {
        let text = read(&format!("docs/{page}"));

        // The lab's `guides::recipes` checks the Kubernetes objects.
        for example in text.split("```yaml\n").skip(1).filter(|it| !it.starts_with("apiVersion:")) {
            let example = between(example, "", "\n```");
            if example.starts_with("bgpConfig:") {
                let file = kube_vip::settings::File::parse(page, example);
                let settings = kube_vip::settings::resolve(
                    &Default::default(),
                    &Default::default(),
                    Some(&file),
                );
                assert_eq!(
                    settings.text("bgp_peers"),
                    "10.0.0.1:65100:s3cret:::communities=65000:1;med=10:true"
                );
                continue;
            }
            Config::parse(example, page, "host").unwrap_or_else(|error| panic!("{error}"));
        }
    }
}

#[test]
fn manifest_commands_of_the_reference_succeed() {
    for page in pages().iter().filter(|page| !page.starts_with("guides/")) {
        let text = read(&format!("docs/{page}")).replace("\\\n", "");

        for rest in text.lines().filter_map(|line| line.strip_prefix("kube-vip manifest ")) {
            let arguments = between(rest, "", " | ");
            let output = Command::new("/bin/sh")
                .arg("-c")
                .arg(format!("\"$0\" manifest {arguments}"))
                .arg(env!("CARGO_BIN_EXE_kube-vip"))
                .env_clear()
                .output()
                .expect("a shell");

            let reported = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{page}: {arguments}: {reported}");
        }
    }
}

#[test]
fn the_manifest_has_this_version_and_a_valid_command() {
    assert_eq!(MANIFEST, read("manifests/static-pod.yaml"));
    assert!(MANIFEST.contains(concat!("image: kube-vip:", env!("CARGO_PKG_VERSION"), "\n")));
    let words = MANIFEST.lines().skip_while(|line| line.trim() != "args:").skip(1);
    let words = words.map(str::trim).filter(|line| !line.starts_with('#'));
    let words: Vec<_> = words.map_while(|line| line.strip_prefix("- ")).collect();
    assert_eq!(words, ["start", "-c", "/etc/kube-vip/config.yaml", "--keep-on-exit"]);
}

/// Each kustomization lists the commands that generate its files. `KUBE_VIP_WRITE_DOCS=1` regenerates them.
#[test]
fn kustomize_bases_match_the_generated_manifests() {
    for base in ["control-plane", "services"] {
        let base = format!("manifests/kustomize/{base}");
        let text = read(&format!("{base}/kustomization.yaml"));
        let lines = text.lines().filter_map(|line| line.strip_prefix("#   "));
        let commands = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "");
        let mut written = String::new();
        for command in commands.lines() {
            let words = command.strip_prefix("kube-vip ").and_then(|rest| rest.split_once(" > "));
            let (words, file) = words.unwrap_or_else(|| panic!("{base}: {command:?}"));
            let mut program = Command::new(env!("CARGO_BIN_EXE_kube-vip"));
            let output = program.args(words.split_whitespace()).env_clear().output().expect(words);
            let reported = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && reported.is_empty(), "{command}: {reported}");
            let printed = String::from_utf8(output.stdout).expect("text");
            let path = format!("{base}/{file}");
            if std::env::var_os("KUBE_VIP_WRITE_DOCS").is_some() {
                fs::write(root().join(&path), &printed).expect("a manifest");
            }
            assert!(read(&path) == printed, "{path} is not what `{command}` writes");
            written += &format!("- {file}\n");
        }
        assert!(text.contains(&format!("\nresources:\n{written}#")), "{base} has other files");
    }
}

/// Only the guide's commands are all run by a test.
#[test]
fn the_readme_has_the_first_service_of_the_guide() {
    let guide = read("docs/guides/first-service.md");
    let readme = read("README.md");
    for block in between(&readme, "## A first Service", "\n## ").split("```sh\n").skip(1) {
        for command in between(block, "", "```").lines() {
            assert!(guide.lines().any(|line| line == command), "{command}");
        }
    }
}

/// The manual's pages, relative to `docs/`.
fn pages() -> Vec<String> {
    let list = |directory: &'static str| {
        let entries = fs::read_dir(root().join("docs").join(directory)).expect(directory);
        entries.map(move |entry| {
            format!("{directory}{}", entry.expect(directory).file_name().display())
        })
    };
    let is_page = |name: &String| Path::new(name).extension().is_some_and(|it| it == "md");
    list("").chain(list("guides/")).filter(is_page).collect()
}

/// mdBook publishes only what the summary lists.
#[test]
fn the_summary_and_the_index_link_to_each_page() {
    let summary = read("docs/SUMMARY.md");
    let index = read("docs/README.md");
    for page in pages().iter().filter(|page| *page != "SUMMARY.md") {
        let link = format!("]({page})");
        assert!(summary.contains(&link), "the summary lacks {page}");
        assert!(index.contains(&link) || page == "README.md", "the index lacks {page}");
    }
}
