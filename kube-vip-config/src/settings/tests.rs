//! Table-driven tests of every setting from every source.

use std::net::IpAddr;
use std::time::Duration;

use super::table::OLD;
use super::*;
use crate::config::{Forwarding, SecretSource};

fn words(pairs: &[(&str, &str)]) -> Words {
    pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

fn variables(pairs: &[(&str, &str)]) -> Settings {
    resolve(&Words::new(), &words(pairs), None)
}

fn said(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(ToString::to_string).collect()
}

/// Three valid values for a setting, distinct from each other and the default where possible.
fn samples(setting: &Setting) -> [String; 3] {
    let texts = |texts: [&str; 3]| texts.map(ToOwned::to_owned);
    match setting.kind {
        // Booleans have only two values, so alternate.
        Kind::Bool => {
            let other = (setting.default == "false").to_string();
            [other.clone(), setting.default.to_owned(), other]
        }
        Kind::Text => texts(["a", "b", "c"]),
        Kind::List => texts(["a,b", "c", "d,e,f"]),
        Kind::Number(least, most) => {
            [1, 2, 3].map(|add| (least.max(1000).min(most - 4) + add).to_string())
        }
        Kind::Word(words) => [1, 0, 1].map(|index| words[index].to_owned()),
        Kind::Duration => texts(["300ms", "1s", "1m30s"]),
        Kind::Object => texts([r#"{"a":"b"}"#, r#"{"c":"d"}"#, "{}"]),
    }
}

/// A one-line file that sets the setting; `None` if it has no file key.
fn file(setting: &Setting, text: &str) -> Option<File> {
    let keys: Vec<&str> = setting.key?.split('.').collect();
    let text = format!("{}: {text}{}", keys.join(": {"), "}".repeat(keys.len() - 1));
    let quoted = if setting.kind == Kind::List { text.replace(": a,b", ": [a, b]") } else { text };
    Some(File::parse("f.yaml", &quoted.replace("d,e,f", "\"d,e,f\"")))
}

#[test]
fn each_setting_is_read_from_every_source_by_precedence() {
    for setting in all() {
        let [by_file, by_flag, by_variable] = samples(setting);
        let gate = setting.gate.map(|gate| (gate.to_owned(), "true".to_owned()));
        let mut variables: Words = gate.into_iter().collect();
        let mut flags = Words::new();
        let check = |flags: &Words, variables: &Words, file: Option<&File>, expected: &str| {
            let settings = resolve(flags, variables, file);
            assert_eq!(settings.text(setting.name), expected, "{setting:?}");
            assert_eq!(said(&settings.problems), [""; 0], "{setting:?}");
            settings.value(setting.name).origin.clone()
        };

        assert_eq!(check(&flags, &variables, None, setting.default), Origin::Default);
        let file = file(setting, &by_file);
        if file.is_some() {
            let origin = check(&flags, &variables, file.as_ref(), &by_file);
            assert_eq!(origin, Origin::File(format!("f.yaml, line 1: {}", setting.key.unwrap())));
        }
        if let Some(flag) = setting.flag {
            flags.push((flag.to_owned(), by_flag.clone()));
            let origin = check(&flags, &variables, file.as_ref(), &by_flag);
            assert_eq!(origin, Origin::Flag(flag));
        }
        for name in setting.variable.iter().chain(setting.also).rev() {
            variables.retain(|(known, _)| Some(known.as_str()) == setting.gate);
            variables.push(((*name).to_owned(), by_variable.clone()));
            let origin = check(&flags, &variables, file.as_ref(), &by_variable);
            assert_eq!(origin, Origin::Variable(name));
            // An empty variable is ignored unless the setting allows it.
            variables.last_mut().unwrap().1.clear();
            let empty = resolve(&flags, &variables, file.as_ref());
            let counts = setting.empty == Empty::Counts;
            assert_eq!(empty.text(setting.name).is_empty() && counts, counts, "{setting:?}");
            assert_ne!(empty.value(setting.name).origin == Origin::Variable(name), !counts);
        }
    }
}

#[test]
fn setting_names_are_unique() {
    let old = |place| OLD.iter().filter(move |old| old.place == place).map(|old| old.name);
    let mut names: Vec<String> = all().map(|it| it.name.to_owned()).collect();
    names.extend(all().filter_map(|it| it.flag).map(|it| format!("--{it}")));
    names.extend(all().filter_map(|it| it.key).map(|it| format!("key {}", it.to_lowercase())));
    names.extend(all().flat_map(|it| it.also).map(|it| (*it).to_owned()));
    names.extend(old(NameKind::Variable).map(ToOwned::to_owned));
    names.extend(old(NameKind::Flag).chain(old(NameKind::Switch)).map(|it| format!("--{it}")));
    names.extend(old(NameKind::Key).map(|it| format!("key {}", it.to_lowercase())));
    let all_of_them = names.len();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), all_of_them);
    assert!(all_of_them > 250, "{all_of_them}");

    for setting in all() {
        assert!(!setting.does.is_empty() && !setting.does.ends_with('.'), "{setting:?}");
        // Panics if a row refers to an unknown setting.
        let settings = variables(&[]);
        if let State::Of(other) = setting.state {
            settings.value(other);
        }
        setting.gate.map(|gate| settings.value(gate));
    }
}

#[test]
fn all_invalid_values_are_reported_together() {
    let flags = words(&[("port", "0"), ("dnsMode", "both"), ("arp", "maybe")]);
    let given = words(&[("vip_leaseduration", "15s"), ("vip_leaseannotations", "{")]);
    let file = File::parse("f.yaml", "enableBGP: perhaps\nhealthCheckPort: 1e9\nport: [1]\n");
    let settings = resolve(&flags, &given, Some(&file));
    let problems = said(&settings.problems).join("\n");
    for expected in [
        "--port: \"0\" is invalid: expected an integer from 1 to 65535",
        "--dnsMode: \"both\" is invalid: expected one of first, ipv4, ipv6, dual",
        "--arp: \"maybe\" is invalid: expected true or false",
        "vip_leaseduration: \"15s\" is invalid: expected an integer",
        "vip_leaseannotations: \"{\" is invalid: expected a JSON string map",
        "f.yaml, line 1: enableBGP: \"perhaps\" is invalid: expected true or false",
        "f.yaml, line 2: healthCheckPort: ",
        "f.yaml, line 3: port: expected a single value, found a list",
    ] {
        assert!(problems.contains(expected), "{expected}\n{problems}");
    }
    assert_eq!(settings.problems.len(), 8);
}

#[test]
fn a_repeated_flag_overrides_a_scalar_and_extends_a_list() {
    let flags = words(&[("port", "1"), ("bgppeers", "a"), ("port", "2"), ("bgppeers", "b,c")]);
    let settings = resolve(&flags, &Words::new(), None);
    assert_eq!((settings.text("port"), settings.text("bgp_peers")), ("2", "a,b,c"));
    assert_eq!(variables(&[("port", "1"), ("port", "2")]).text("port"), "1", "as getenv has it");
}

#[test]
fn a_duplicate_vip_loseleadership_sets_the_timeout() {
    // Container runtimes pass on either both of Go kube-vip's duplicate variables or the last.
    for given in [
        &[("vip_loseleadership", "true"), ("vip_loseleadership", "45")][..],
        &[("vip_loseleadership", "45")],
    ] {
        let settings = variables(given);
        assert!(settings.is_on("vip_loseleadership"));
        assert_eq!(settings.text("vip_loseleadership_timeout_seconds"), "45");
    }
    for (text, on) in [("true", true), ("1", true), ("0", false)] {
        let settings = variables(&[("vip_loseleadership", text)]);
        assert_eq!(settings.is_on("vip_loseleadership"), on);
        assert_eq!(settings.text("vip_loseleadership_timeout_seconds"), "30");
    }
}

#[test]
fn service_variables_are_ignored_without_svc_enable() {
    let alone = variables(&[("svc_election", "true")]);
    assert!(!alone.is_on("svc_election"));
    assert_eq!(alone.notices, ["svc_election: ignored unless svc_enable is also set"]);
    let both = variables(&[("svc_election", "true"), ("svc_enable", "false")]);
    assert!(both.is_on("svc_election"));
}

#[test]
fn the_pool_config_map_defaults_to_that_of_go_kube_vip() {
    let pools = |more: &[(&str, &str)]| {
        let usual = [("vip_arp", "true"), ("svc_enable", "true")];
        let pools = variables(&[&usual, more].concat()).manager().unwrap().services.unwrap().pools;
        pools.map(|it| it.to_string())
    };
    assert_eq!(pools(&[]), None);
    assert_eq!(pools(&[("pools_enable", "true")]).as_deref(), Some("kube-system/kubevip"));
    let named = [("KUBEVIP_NAMESPACE", "lan"), ("KUBEVIP_CONFIG_MAP", "addresses")];
    let named = [&[("pools_enable", "true")][..], &named].concat();
    assert_eq!(pools(&named).as_deref(), Some("lan/addresses"));
}

#[test]
fn obsolete_names_are_accepted_with_one_notice_each() {
    for old in OLD {
        let given = words(&[(old.name, "1")]);
        let none = Words::new();
        let settings = match old.place {
            NameKind::Variable => resolve(&none, &given, None),
            NameKind::Flag | NameKind::Switch => resolve(&given, &none, None),
            NameKind::Key => {
                let file = File::parse("f.yaml", &format!("{}: 1", old.name));
                resolve(&none, &none, Some(&file))
            }
        };
        assert_eq!(settings.problems, []);
        let [notice] = &settings.notices[..] else { panic!("{old:?}: {:?}", settings.notices) };
        assert!(notice.contains(old.name) && notice.ends_with(old.why), "{notice}");
    }
}

#[test]
fn misspelt_names_get_a_suggestion() {
    let given = [("vip_adress", "10.0.0.1"), ("vip_secret", "x"), ("lb_custom_thing", "x")];
    assert_eq!(
        variables(&given).notices,
        ["vip_adress: unknown variable; did you mean vip_address?"]
    );
    let file = File::parse("f.yaml", "enableARPP: true\nqqqqqqqq: 1\n");
    assert_eq!(
        resolve(&Words::new(), &Words::new(), Some(&file)).notices,
        [
            "f.yaml, line 1: unknown key \"enableARPP\"; did you mean enableARP?",
            "f.yaml, line 2: unknown key \"qqqqqqqq\"",
        ]
    );
}

#[test]
fn a_routers_bfd_value_never_extends_a_community() {
    let [on, invalid] = [1, 300].map(|bfd| {
        let router =
            format!("address: 10.0.0.2, as: 1, options: {{communities: '1:2'}}, bfd: {bfd}");
        let file = File::parse("f", &format!("bgpConfig: {{peers: [{{{router}}}]}}"));
        resolve(&Words::new(), &Words::new(), Some(&file))
    });

    assert_eq!(on.text("bgp_peers"), "10.0.0.2:1::::communities=1:2:true");
    assert!(said(&invalid.problems).concat().contains("bfd: \"300\" is invalid"));
}

#[test]
fn a_file_is_yaml_or_json_with_keys_in_any_case() {
    let yaml = "\
EnableArp: yes
BGPCONFIG:
  Peers:
  - {address: 10.0.0.2, as: 65001, multihop: true}
  - {Address: 'fd00::2', as: 65002, password: x}
leaseAnnotations: {team: network}
address: 10.0.0.1
";
    let json =
        "{\n\t\"enableARP\": true,\n\t\"leaseDuration\": 20,\n\t\"address\": \"10.0.0.1\"\n}\n";
    let read = |text| resolve(&Words::new(), &Words::new(), Some(&File::parse("f", text)));
    let settings = read(yaml);
    assert_eq!(settings.text("bgp_peers"), "10.0.0.2:65001::true,[fd00::2]:65002:x");
    assert_eq!(settings.text("vip_leaseannotations"), r#"{"team":"network"}"#);
    let settings = [settings, read(json)];
    for settings in &settings {
        assert_eq!((said(&settings.problems), &settings.notices), (vec![], &vec![]));
        assert!(settings.is_on("vip_arp"));
        assert_eq!(settings.text("address"), "10.0.0.1");
    }
    // In Go kube-vip, the default overrode the file here.
    assert_eq!(settings[1].text("vip_leaseduration"), "20");
}

#[test]
fn the_config_file_variable_selects_the_file() {
    let path = std::env::temp_dir().join(format!("kube-vip-{}.yaml", std::process::id()));
    std::fs::write(&path, "port: 7443\naddress: 10.0.0.1\n").unwrap();
    let given = [("config_file", path.to_str().unwrap()), ("address", "10.0.0.2")];
    let settings = with_file(&Flags::default(), &words(&given));
    std::fs::remove_file(&path).unwrap();
    assert_eq!((settings.text("port"), settings.text("address")), ("7443", "10.0.0.2"));
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    for (path, expected) in [
        ("/nowhere/f.yaml", "/nowhere/f.yaml: failed to read: No such file"),
        ("/etc/hosts", "/etc/hosts: the file name must end in .yaml, .yml or .json"),
    ] {
        let settings = resolve(&Words::new(), &Words::new(), Some(&File::read(path.as_ref())));
        let [problem] = &said(&settings.problems)[..] else { panic!("{path}") };
        assert!(problem.starts_with(expected), "{problem}");
    }
    for (text, expected) in [("a: [", "f, line 1: "), ("- a", "f: expected a map")] {
        let settings = resolve(&Words::new(), &Words::new(), Some(&File::parse("f", text)));
        let [problem] = &said(&settings.problems)[..] else { panic!("{text}") };
        assert!(problem.starts_with(expected), "{problem}");
    }
}

#[test]
fn settings_convert_to_a_typed_manager_config() {
    let settings = variables(&[
        ("vip_arp", "true"),
        ("cp_enable", "true"),
        ("address", "10.0.0.1, fd00::1"),
        ("vip_nodename", "Node-1"),
        ("vip_leasename", "network/vip"),
        ("vip_leaseannotations", r#"{"team": "network"}"#),
        ("vip_arpRate", "100"),
        ("lb_enable", "true"),
        ("lb_fwdmethod", "local"),
        ("svc_enable", "true"),
        ("svc_election", "true"),
        ("lb_class_name", ""),
    ]);
    let manager = settings.manager().unwrap();
    let expected = Lease {
        namespace: Some("network".into()),
        fallback_namespace: "kube-system".into(),
        name: "vip".into(),
        duration: Duration::from_secs(15),
        renew_deadline: Duration::from_secs(10),
        retry_period: Duration::from_secs(2),
        annotations: [("team".into(), "network".into())].into(),
    };
    let plane = manager.control_plane.unwrap();
    assert_eq!(plane.vips, ["10.0.0.1", "fd00::1"].map(|it| it.parse::<IpAddr>().unwrap()));
    assert_eq!((plane.port, &plane.lease, &plane.health), (6443, &expected, &None));
    assert_eq!(plane.lease.namespace(Some("pod")), "network");
    let interval = Duration::from_secs(5);
    let balancer = Balancer { port: 6443, forwarding: Forwarding::Auto, interval };
    assert_eq!(plane.balancer, Some(balancer));
    let services = manager.services.unwrap();
    assert!(services.elect_each && services.class.legacy && services.class.name.is_empty());
    assert_eq!(services.lease.name, "plndr-svcs-lock");
    assert_eq!(services.lease.namespace(Some("pod")), "pod");
    assert_eq!(services.lease.namespace(None), "kube-system");
    assert_eq!((manager.node.as_str(), manager.mode), ("node-1", Mode::Arp));
    assert_eq!(manager.announce_interval, Duration::from_secs(3));
    assert_eq!(manager.prometheus_server.map(|it| it.port()), Some(2112));
    assert_eq!(settings.without_effect(), [""; 0]);
    // Port 10000 is left for a control plane agent on the same node.
    assert_eq!(manager.peer_port, 10001);
}

const VALID: [(&str, &str); 3] =
    [("vip_arp", "true"), ("cp_enable", "true"), ("address", "10.0.0.1")];

#[test]
fn raft_election_settings_are_parsed_and_validated() {
    let mut given = VALID.to_vec();
    given.extend([("vip_leaderelectiontype", "raft"), ("vip_peers", "n2:10.0.0.2,n2:[fd00::2]")]);
    let plane = variables(&given).manager().unwrap().control_plane.unwrap();
    let raft = plane.raft().unwrap();
    assert!(plane.balancer.is_some() && !raft.first);
    assert_eq!(
        (raft.peers.len(), raft.peers[0].addresses.len(), raft.peers[0].port),
        (1, 2, 10000)
    );
    assert_eq!(raft.secret, SecretSource::File("/var/lib/kube-vip/secret".into()));
    for (name, text, expected) in [
        ("vip_peers", "10.0.0.2", "vip_peers: \"10.0.0.2\" is invalid: expected id:address:port"),
        ("vip_peers", "n2:ten", "vip_peers: \"ten\" is invalid: expected an IP address"),
        ("vip_statedir", "here", "vip_statedir: \"here\" is invalid: expected an absolute path"),
        ("vip_secret", "short", "vip_secret: "),
    ] {
        let mut given = given.clone();
        given.retain(|(known, _)| *known != name);
        given.push((name, text));
        let problems = said(&variables(&given).manager().expect_err(name));
        assert!(problems.iter().any(|it| it.starts_with(expected)), "{expected}\n{problems:#?}");
    }
}

#[test]
fn etcd_election_settings_are_parsed_and_validated() {
    let by_etcd = |more: &[(&str, &str)]| {
        let flags = [&[("leaderElectionType", "etcd")], more].concat();
        let given = [&VALID[..], &[("lb_enable", "true")]].concat();
        resolve(&words(&flags), &words(&given), None)
    };
    let settings = by_etcd(&[("etcdEndpoints", "10.0.0.1:2379,https://n2:2379")]);
    let plane = settings.manager().unwrap().control_plane.unwrap();
    let ElectionBackend::Etcd(endpoints) = plane.agreement else { panic!("{:?}", plane.agreement) };
    assert_eq!((endpoints.urls.len(), plane.balancer), (2, None));
    let expected = "lb_enable: has no effect with etcd election, which provides no node list";
    assert_eq!(settings.without_effect(), [expected]);
    let problems = said(&by_etcd(&[("etcdCert", "/c")]).manager().unwrap_err());
    assert_eq!(
        problems,
        [
            "etcdEndpoints: missing; set the etcd endpoints, e.g. https://10.0.0.1:2379",
            "--etcdCert: must be set together with --etcdKey",
        ]
    );
}

#[test]
fn the_vip_may_be_a_dns_name() {
    let manager = variables(&[
        ("vip_arp", "true"),
        ("cp_enable", "true"),
        ("address", "kube.example, fd00::1"),
        ("dns_mode", "ipv4"),
    ]);
    let manager = manager.manager().unwrap();
    let plane = manager.control_plane.unwrap();
    assert_eq!((plane.names, manager.dns_mode), (vec!["kube.example".into()], DnsMode::Ipv4));
    assert_eq!(plane.vips, ["fd00::1".parse::<IpAddr>().unwrap()]);
}

#[test]
fn conflicting_settings_are_refused() {
    assert!(variables(&VALID).manager().is_ok());
    for (name, text, expected) in [
        ("vip_arp", "false", "vip_arp: no announcement mode is enabled"),
        ("bgp_enable", "true", "bgp_enable: conflicts with vip_arp; enable only one mode"),
        ("cp_enable", "false", "cp_enable: no feature is enabled"),
        ("address", "", "address: missing"),
        (
            "address",
            "10.0.0.300",
            "address: \"10.0.0.300\" is invalid: expected an IP address or DNS name",
        ),
        ("address", "0.0.0.0", "address: to get the VIP by DHCP, use a DNS name"),
        ("address", "10.0.0.1,10.0.0.1", "address: 10.0.0.1 is listed twice"),
        ("vip_subnet", "x", "vip_subnet: \"x\" is invalid: expected a prefix length"),
        ("vip_leaseduration", "10", "vip_leaseduration: 10 s must be more than vip_renewdeadline"),
        (
            "vip_renewdeadline",
            "2",
            "vip_renewdeadline: 2 s must be more than 1.2 × vip_retryperiod",
        ),
        ("vip_retryperiod", "0", "vip_retryperiod: must be at least 1 second"),
        ("vip_leasename", "a/", "vip_leasename: \"a/\" is invalid: expected NAME"),
        (
            "prometheus_server",
            "2112",
            "prometheus_server: \"2112\" is invalid: expected IP:PORT or :PORT",
        ),
        ("health_check_port", "80", "health_check_port: 80 is too low: the minimum is 1024"),
        ("health_check_port", "2112", "health_check_port: conflicts with prometheus_server"),
        ("instance_name", "a b", "instance_name: must be up to 243 letters"),
        ("control_plane_health_check_address", "x", "control_plane_health_check_address: \"x\" is"),
    ] {
        let mut given = VALID.to_vec();
        given.retain(|(known, _)| *known != name);
        given.push((name, text));
        let problems = said(&variables(&given).manager().expect_err(name));
        assert!(problems.iter().any(|it| it.starts_with(expected)), "{expected}\n{problems:#?}");
    }
}

#[test]
fn retired_settings_are_reported_unless_off() {
    for setting in all() {
        let [other, ..] = samples(setting);
        let gate = [("svc_enable", "true")];
        let given = |text: &str| {
            let mut flags =
                words(&[("arp", "true"), ("controlplane", "true"), ("vip", "10.0.0.1")]);
            let mut variables = words(if setting.gate.is_some() { &gate } else { &[] });
            match setting.variable {
                Some(name) => variables.push((name.to_owned(), text.to_owned())),
                None => flags.push((setting.flag.unwrap().to_owned(), text.to_owned())),
            }
            resolve(&flags, &variables, None)
        };
        let name = given(&other).value(setting.name).place();
        let stops = matches!(setting.state, State::Replaced(_));
        let stopped = given(&other).unfinished().iter().any(|it| it.place == name);
        assert_eq!(stopped, stops, "{setting:?}");
        if stops {
            assert_eq!(given(setting.default).manager().map(|_| ()), Ok(()), "{setting:?}");
        }
        let warned = given(&other).without_effect().iter().any(|it| it.starts_with(&name));
        let needs_dns_name = setting.name == "vip_ddns";
        assert_eq!(
            warned,
            needs_dns_name || matches!(setting.state, State::Needless(_)),
            "{setting:?}"
        );
    }
}

#[test]
fn go_kube_vip_manifests_are_accepted_unchanged() {
    for name in [
        "pod-arp.yaml",
        "daemonset-arp.yaml",
        "daemonset-services.yaml",
        "daemonset-balancer.yaml",
        "pod-bgp.yaml",
        "daemonset-bgp.yaml",
        "daemonset-annotations.yaml",
    ] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/manifest/golden").join(name);
        let manifest: serde_json::Value =
            serde_saphyr::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
        let spec = manifest.pointer("/spec/template/spec").unwrap_or(&manifest["spec"]);
        let container = &spec["containers"][0];
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        let given = container["env"].as_array().unwrap().iter();
        let given: Words = given.map(|it| (text(&it["name"]), text(&it["value"]))).collect();
        let settings = resolve(&Words::new(), &given, None);
        let problems = settings.manager().map(|_| ()).map_err(|problems| said(&problems));
        assert_eq!(problems, Ok(()), "{name}");
        assert_eq!(settings.notices, [""; 0], "{name}");
        assert_eq!(settings.without_effect(), [""; 0], "{name}");
    }
}

#[test]
fn ineffective_values_are_reported() {
    let given = [("vip_subnet", "24,128"), ("lb_enable", "true"), ("lb_fwdmethod", "teleport")];
    assert_eq!(
        variables(&given).without_effect(),
        [
            "lb_fwdmethod: \"teleport\" is not a known forwarding method; using auto",
            "vip_subnet: VIPs are always assigned as /32 or /128",
        ]
    );
}

#[test]
fn numeric_log_levels_map_to_the_more_verbose_meaning() {
    for (text, level) in
        [("-4", "debug"), ("0", "info"), ("4", "info"), ("5", "info"), ("8", "error")]
    {
        assert_eq!(variables(&[("vip_loglevel", text)]).log_level(), Some(level));
    }
    assert_eq!(variables(&[]).log_level(), None, "RUST_LOG says it then");
}
