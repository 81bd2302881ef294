//! Tests how the binary reads the manager's settings.

use std::process::{Command, Output};

use serde_json::{Value, json};

/// Runs the program with these variables and no others.
fn run(line: &str, variables: &[(&str, &str)]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kube-vip"));
    program.args(line.split_whitespace()).env_clear().envs(variables.iter().copied());
    program.output().expect("the program")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const VALID: [(&str, &str); 3] =
    [("vip_arp", "true"), ("cp_enable", "1"), ("address", "192.168.0.40")];

#[test]
fn check_prints_each_value_and_its_source() {
    let file = std::env::temp_dir().join(format!("kube-vip-check-{}.yaml", std::process::id()));
    std::fs::write(&file, "port: 7443\nleaseDuration: 20\n").expect("a file");
    let name = file.to_str().expect("its name");
    let line = format!("check -o json --port 6444 --config-file {name}");
    let output = run(&line, &[&VALID[..], &[("bgp_peerpass", "hush")]].concat());
    std::fs::remove_file(&file).expect("the file");
    assert!(output.status.success(), "{}", text(&output.stderr));
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&shown["problems"], &shown["notices"]), (&json!([]), &json!([])));
    let place = format!("{name}, line 2: leaseDuration");
    for (name, value, from) in [
        ("cp_enable", json!(true), "environment"),
        ("port", json!(6444), "--port"),
        ("vip_leaseduration", json!(20), place.as_str()),
        ("vip_renewdeadline", json!(10), "default"),
        ("bgp_peerpass", json!("(secret)"), "environment"),
    ] {
        assert_eq!(shown["settings"][name], json!({ "value": value, "from": from }), "{name}");
    }
    let table = text(&run("check", &[&VALID[..], &[("bgp_peerpass", "hush")]].concat()).stdout);
    assert!(table.contains("(secret)") && !table.contains("hush"), "{table}");
}

#[test]
fn all_errors_are_reported_at_once() {
    for command in ["manager", "service", "check"] {
        let line = format!("{command} --port 0 --bgp");
        let output = run(&line, &[&VALID[..], &[("vip_leaseduration", "x")]].concat());
        let reported = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{reported}");
        for part in [
            "error: --port: \"0\"",
            "error: vip_leaseduration: \"x\"",
            "error: --bgp: conflicts with vip_arp",
        ] {
            assert!(reported.contains(part), "{part}\n{reported}");
        }
    }
}

#[test]
fn standard_output_has_only_the_manifest() {
    let output = run("--arp manifest pod --bgp", &[]);
    assert!(output.status.success());
    assert!(text(&output.stdout).starts_with("apiVersion: v1\nkind: Pod\n"));
    assert!(
        text(&output.stderr)
            .contains("warning: kube-vip would not start with these settings: --bgp")
    );
}

#[test]
fn ignored_settings_are_reported() {
    let (arp, address) = (VALID[0], VALID[2]);
    let old = [arp, ("vip_address", "192.168.0.40"), ("vip_leaderelection", "true")];
    let unknown = [&VALID[..], &[("vip_leaderelectaliveduration", "30")]].concat();
    for (line, variables, expected) in [
        ("check", &unknown[..], "vip_leaderelectaliveduration: unknown variable"),
        ("check --port=6443 --port=9345", &VALID, "--port: given 2 times"),
        ("check", &[arp, address, ("svc_enable", "true")], "no effect without cp_enable"),
        ("check", &old, "as in manifests with `start`"),
    ] {
        let output = run(line, variables);
        let reported = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.success() && reported.contains(expected), "{expected}\n{reported}");
    }
}

#[test]
fn a_config_file_accepts_variable_names_as_keys() {
    let file = std::env::temp_dir().join(format!("kube-vip-keys-{}.yaml", std::process::id()));
    std::fs::write(&file, "vip_arp: true\ncp_enable: true\naddress: 192.168.0.40\n")
        .expect("a file");
    let output = run(&format!("check -o json --config-file {}", file.display()), &[]);
    std::fs::remove_file(&file).expect("the file");
    assert!(output.status.success(), "{}", text(&output.stderr));
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(shown["settings"]["vip_arp"]["value"], true);
}
