use std::fmt::Write as _;
use std::fs;

use regex::Regex;

use super::codes::SECTIONS;
use super::*;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn a_rare_code_is_listed_among_many_common_ones() {
    let mut all = Vec::from_iter((0..250).map(|number| Code::NoEndpoints.about(number, "")));
    let rare = Code::TooMany.about("z/web", "");
    all.push(rare.clone());
    assert!(Condition::rank(all).contains(&rare));
}

#[test]
fn a_cause_is_listed_before_many_symptoms() {
    let mut all = Vec::from_iter((0..500).map(|number| Code::NoOwner.about(number, "")));
    all.extend([
        Code::NoBpfFileSystem.about(HOST, ""),
        Code::LinkDown.about("eth0", "down\x1b[2J"),
    ]);

    let ranked = Condition::rank(all);
    assert_eq!(
        (ranked.len(), ranked[0].code, ranked[11].code),
        (13, Code::LinkDown, Code::NoBpfFileSystem)
    );
    assert!(!ranked[0].render(Style::default()).contains('\x1b'));
}

#[test]
fn other_versions_read_and_write_the_same_json() {
    let condition = Code::NoOwner.about("10.0.0.9", "none");
    let json = serde_json::to_string(&condition).unwrap();

    let finding: Finding = serde_json::from_str(&json).unwrap();
    assert_eq!(finding, condition.into());

    for other in [serde_json::to_string(&finding).unwrap(), json.replace("NoOwner", "Newer")] {
        let read: Condition = serde_json::from_str(&other).unwrap();
        assert_eq!((read.code, read.topic), (Code::Unknown, Topic::Owner));
    }
}

/// The released `ServiceCondition` holds its code as a string.
#[test]
fn each_reason_of_a_service_is_a_code() {
    let reason =
        Regex::new(r#"Service(?:Condition|Problem)(?:::new\(| \{\s*reason:)\s*"(\w+)""#).unwrap();
    let mut count = 0;
    for path in glob::glob(&format!("{ROOT}/kube-vip*/src/**/*.rs")).unwrap().flatten() {
        let source = fs::read_to_string(&path).unwrap();
        for found in reason.captures_iter(&source) {
            assert_ne!(
                Code::from_name(&found[1]),
                Code::Unknown,
                "{} in {}",
                &found[1],
                path.display()
            );
            count += 1;
        }
    }
    assert!(count > 30, "only {count} reasons were found");
}

#[test]
fn the_manual_lists_all_codes() {
    const MARKER: &str = "<!-- The rest of this page is generated. -->\n";

    let path = format!("{ROOT}/docs/conditions.md");
    let page = fs::read_to_string(&path).unwrap();
    let mut expected = page.split(MARKER).next().unwrap().to_owned() + MARKER;

    for (title, codes) in SECTIONS {
        writeln!(expected, "\n## {title}\n\n| Code | Meaning | Severity | Clients | Remedy |\n|---|---|---|---|---|").unwrap();
        for (code, meaning) in *codes {
            let Condition { severity, effect, remedy, .. } = code.about(HOST, "");
            let severity = if code.blocks_readiness() { "unready" } else { severity.name() };
            writeln!(
                expected,
                "| `{}` |{meaning} | {severity} | {} | {remedy} |",
                code.name(),
                effect.name()
            )
            .unwrap();
        }
    }

    if std::env::var_os("KUBE_VIP_WRITE_DOCS").is_some() {
        fs::write(&path, &expected).unwrap();
    } else {
        assert!(page == expected, "docs/conditions.md is outdated; set KUBE_VIP_WRITE_DOCS=1");
    }
}

#[test]
fn a_failed_backend_is_listed_before_the_outage_of_its_port() {
    let outage = Code::AllBackendsDown.about("api", "api: all backends are down");
    let cause = Code::BackendUnhealthy.about("web-1", "web-1 fails its check");

    assert_eq!(outage.topic, cause.topic);
    assert_eq!(Condition::rank(vec![outage.clone(), cause.clone()]), [cause, outage]);
}
