use super::*;
use crate::config::Config;

struct Files<'a>(&'a [(&'a str, &'a str)]);

impl Environment for Files<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        Ok(self
            .0
            .iter()
            .find(|it| path == Path::new(it.0))
            .ok_or(io::ErrorKind::NotFound)?
            .1
            .into())
    }

    fn glob(&self, pattern: &Path) -> Vec<PathBuf> {
        self.read(pattern).map(|_| pattern.to_owned()).into_iter().collect()
    }

    fn resolve(&self, name: &str) -> Option<IpAddr> {
        (name == "cp2").then(|| [10, 0, 0, 2].into())
    }
}

/// Imports the files whose names have one letter; the others can be included.
fn run(files: &[(&str, &str)]) -> Result<Conversion> {
    run_with(files, Options::default())
}

fn run_for_kernel(files: &[(&str, &str)]) -> Result<Conversion> {
    run_with(files, Options { prefers_kernel: true })
}

fn run_with(files: &[(&str, &str)], options: Options) -> Result<Conversion> {
    let paths: Vec<PathBuf> =
        files.iter().filter(|it| it.0.len() == 1).map(|it| it.0.into()).collect();
    convert_with(&paths, &Overrides::default(), &Files(files), options)
}

#[track_caller]
fn assert_means(imported: &Conversion, expected: &str) {
    assert_eq!(
        Config::parse(&imported.yaml, "", "h").unwrap(),
        Config::parse(expected, "", "h").unwrap(),
        "{}",
        imported.yaml
    );
}

const KEEPALIVED: &str = r#"! The first host
vrrp_script proxy { script "pgrep haproxy" }
vrrp_script disk {
  script "/bin/test -e '/srv/a b'"
  weight -20
}
vrrp_instance api
{
  interface bond0
  virtual_router_id 7 # unique
  nopreempt
  garp_master_delay 1
  authentication {
    auth_type PASS
    auth_pass 1234
  }
  virtual_ipaddress { 10.0.0.100/24 dev eth1 label eth1:1 }
  track_script {
    proxy weight 2
    disk
  }
}
"#;

const HAPROXY: &str = "defaults
  mode http
  default-server inter 500 fall 2
frontend api
  bind *:8443
  mode tcp
  default_backend servers
backend servers
  mode tcp
  option httpchk GET /readyz
  http-check expect status 200
  server a 10.0.0.1:6443 check check-ssl verify none weight 3
  server b cp2:6443 check check-ssl verify none maxconn 9
listen admin
  bind :9000
  stats auth admin:hunter2
";

#[test]
fn a_pair_is_converted_for_the_kernel_and_every_omission_is_named() {
    let imported = run_for_kernel(&[("h", HAPROXY), ("k", KEEPALIVED)]).unwrap();
    assert_means(
        &imported,
        r#"
interface: bond0
vip: 10.0.0.100/24
natPorts: auto
privilegedCommands: true
vrrp:
  {name: api, id: 7, priority: 102, preempt: false, password: "1234", vipInterfaces: {10.0.0.100: eth1},
   track: [{name: disk, command: "/bin/test -e '/srv/a b'", weight: -20, period: 1s, fall: 1, rise: 1}]}
loadBalancers:
- name: api
  port: 8443
  listen: 0.0.0.0
  natSource: node
  allDown: refuse
  healthCheck: {type: https, insecureSkipVerify: true, path: /readyz, status: 200, httpVersion: HTTP/1.0, period: 500ms, periodFrom: end, fall: 2}
  backends: [{address: 10.0.0.1, port: 6443, weight: 3}, {address: cp2, port: 6443}]
"#,
    );
    assert!(imported.different.iter().any(|note| note.starts_with("with --kernel")));

    let notes = imported.different.iter().filter(|note| note.starts_with("h, "));
    let places = Vec::from_iter(notes.filter_map(|note| Some(note.split_once(':')?.0)));
    assert_eq!(
        (places, imported.breaking.len()),
        (vec!["h, lines 12, 13", "h, line 13", "h, line 14"], 0),
        "{imported:#?}"
    );
    assert_eq!(imported.no_effect.as_deref(), Some("mode, vrrp_script, garp_master_delay"));
    assert!(!format!("{imported:?}").contains("hunter2"));
}

#[test]
fn haproxys_ports_are_proxied_with_their_timeouts_limits_and_log() {
    let text = "global
          log /dev/log local0
        defaults
          log global
          timeout connect 2s
          timeout client 1m
          timeout server 30s
          timeout tunnel 0
        listen web
          bind :80
          mode http
          option forwardfor except 10.1.0.0/16
          timeout http-keep-alive 5s
          balance source
          option redispatch
          retries 5
          server a 10.0.0.1:8080 maxconn 9
          server b 10.0.0.2:8080
        listen nodeports
          bind :30000-32767
          no log
          server a 10.0.0.1";
    let expected = "
interface: eth0
singleNode: true
loadBalancers:
- {name: web, port: 80, listen: 0.0.0.0, forwardingMethod: proxy, mode: http, algorithm: source, allDown: refuse,
   timeouts: {connect: 2s, client: 1m, server: 30s, keepAlive: 5s}, retries: 5, redispatch: false, accessLog: text,
   forwardedFor: true, forwardedForExcept: 10.1.0.0/16, healthCheck: {type: none},
   backends: [{address: 10.0.0.1, port: 8080, maxConnections: 9}, {address: 10.0.0.2, port: 8080}]}
- {name: nodeports, port: 30000-32767, listen: 0.0.0.0, forwardingMethod: proxy, allDown: refuse, retries: 3,
   timeouts: {connect: 2s, client: 1m, server: 30s}, healthCheck: {type: none}, backends: [{address: 10.0.0.1}]}
";
    assert_means(&run(&[("h", text)]).unwrap(), expected);
}

#[test]
fn a_script_that_fetches_haproxys_statistics_is_omitted() {
    let keepalived = KEEPALIVED.replace("pgrep haproxy", "/usr/bin/curl -f localhost/Stats");
    let haproxy = "listen a\nbind :80\nmode http\nstats uri /Stats\nserver a 10.0.0.1";

    let result = run(&[("k", &keepalived), ("h", haproxy)]).unwrap();
    assert!(!result.yaml.contains("curl") && result.breaking.is_empty(), "{result:?}");
}

#[test]
fn unsupported_essential_directives_make_the_output_invalid() {
    let insert = |text: &str, line: usize, addition: &str| {
        let mut lines = Vec::from_iter(text.lines());
        lines.insert(line, addition);
        (lines.join("\n"), format!("f, line {}:", line + 1))
    };
    let unknown = (8..17)
        .map(|it| insert(KEEPALIVED, it, "mystery 1"))
        .chain((1..14).map(|it| insert(HAPROXY, it, "mystery 1")));
    let known = [
        insert(KEEPALIVED, 9, "use_vmac"),
        insert(KEEPALIVED, 9, "notify_fault \"systemctl stop keepalived\""),
        insert(KEEPALIVED, 9, "virtual_routes { blackhole 10.1.0.0/16 }"),
        insert(KEEPALIVED, 17, "authentication { auth_type AH }"),
        insert(HAPROXY, 13, "server c 10.0.0.3:1 mystery"),
        insert(HAPROXY, 11, "http-check send hdr Token \"$TOKEN\""),
    ];
    for (text, place) in unknown.chain(known) {
        let result = run(&[("f", &text)]).unwrap();
        assert!(
            matches!(&result.breaking[..], [only] if only.starts_with(&place)),
            "{place} {result:#?}"
        );
        let error = Config::parse(&result.yaml, "", "h").unwrap_err().to_string();
        assert!(error.contains(&place), "{error}");
        Config::parse(result.yaml.split("\nundecided:").next().unwrap(), "", "h").unwrap();
    }
}

#[test]
fn haproxy_stays_for_what_is_out_of_scope_and_is_tracked() {
    let keepalived = KEEPALIVED.replace("proxy weight 2", "");
    for more in [
        " ssl crt /a",
        "\ntcp-request connection reject",
        "\nuse_backend servers if TRUE",
        ",/run/socket",
    ] {
        let result =
            run(&[("k", &keepalived), ("h", &HAPROXY.replace("8443", &format!("8443{more}")))])
                .unwrap();
        assert!(
            result.yaml.contains("process: haproxy") && !result.yaml.contains("loadBalancers"),
            "{}",
            result.yaml
        );
        assert!(result.breaking.is_empty() && result.keeps_haproxy.is_some(), "{result:?}");
    }
}

#[test]
fn v6only_is_kept_unless_the_port_is_bound_for_ipv4_too() {
    for (port, is_kept) in [(8443, false), (9443, true)] {
        let binds = format!("8443\nbind 0.0.0.0:8443\nbind :::{port} v6only");
        let result = run(&[("k", KEEPALIVED), ("h", &HAPROXY.replace("8443", &binds))]).unwrap();
        assert_eq!(result.yaml.contains("ipv6Only"), is_kept, "{result:?}");
    }
}

#[test]
fn directives_are_converted_to_config_keys() {
    for (directives, options, expected) in [
        ("balance source", "", "algorithm: source"),
        ("balance first", "maxconn 5", "algorithm: first"),
        ("server c 10.0.0.1", "", "weight: 2"),
        ("balance first", "", "backup: true"),
        (
            "tcp-request inspect-delay 5s\ntcp-request content accept if TRUE",
            "slowstart 1m",
            "slowStart: 60s",
        ),
        (
            "timeout check 9s",
            "downinter 5s fastinter 500",
            "downPeriod: 5s fastPeriod: 500ms timeout: 9s",
        ),
        ("option httpchk\noption ssl-hello-chk", "", "type: tls-hello"),
        ("option mysql-check user probe post-41", "", "type: mysql user: probe"),
        ("option pgsql-check user probe", "", "type: postgresql user: probe"),
        ("option smtpchk EHLO lb", "send-proxy", "send: \"EHLO lb\\r\\n\""),
        (
            "option httpchk\nhttp-check expect ! rstatus ^5",
            "",
            "method: OPTIONS path: / status: 100-499",
        ),
        (r"option httpchk GET / HTTP/1.1\r\nHost:\ www", "", "host: www"),
    ] {
        let text = format!(
            "listen a\nbind :1\n{directives}\ndefault-server check {options}\nserver a 10.0.0.1\nserver b 10.0.0.2"
        );
        let result = run(&[("h", &text)]).unwrap();
        let words = Vec::from_iter(result.yaml.split_whitespace()).join(" ");
        assert!(words.contains(expected) && result.breaking.is_empty(), "{expected}: {words}");
    }
    let strict = "global_defs { vrrp_strict }\n".to_owned()
        + &KEEPALIVED.replace("nopreempt", "unicast_src_ip 10.0.0.1/24");
    let yaml = run(&[("k", &strict)]).unwrap().yaml;
    assert!(yaml.contains("source: \"10.0.0.1\"\n") && !yaml.contains("password"), "{yaml}");
}

#[test]
fn line_ends_tabs_and_includes_do_not_matter() {
    let expected = run(&[("k", KEEPALIVED)]).unwrap().yaml;
    let windows = format!("\u{feff}{}", KEEPALIVED.replace('\n', "\r\n").replace("  ", "\t"));
    assert_eq!(
        run(&[("k", "include d/a"), ("d/a", "include b"), ("d/b", &windows)]).unwrap().yaml,
        expected
    );
}

#[test]
fn virtual_servers_keep_their_own_addresses() {
    let text = "virtual_server_group g { 10.0.0.8-9 80 }
        virtual_server group g {
          delay_loop 3
          persistence_timeout 50
          real_server 10.0.0.1 8080 { TCP_CHECK { nb_get_retry 2 } }
        }
        virtual_server 10.0.0.7 80 { real_server 10.0.0.2 { weight 1000 } }";
    let expected = "
interface: eth0
singleNode: true
natPorts: auto
vip: [10.0.0.8, 10.0.0.9, 10.0.0.7]
loadBalancers:
- {name: tcp-10.0.0.8-80, port: 80, vip: [10.0.0.8, 10.0.0.9], natSource: node, allDown: refuse, sessionAffinity: ClientIP,
   sessionAffinityTimeout: 50s, healthCheck: {period: 3s, periodFrom: end, fastPeriod: 1s, timeout: 5s, rise: 1}, backends: [{address: 10.0.0.1, port: 8080}]}
- {name: tcp-10.0.0.7-80, port: 80, vip: 10.0.0.7, natSource: node, allDown: refuse, healthCheck: {type: none},
   backends: [{address: 10.0.0.2, weight: 250}]}
";
    assert_means(&run(&[("k", text)]).unwrap(), expected);
}

#[test]
fn refusals_name_the_line_and_the_cause() {
    for (text, expected) in [
        (KEEPALIVED.replace("id 7", "id 300"), "f, line 10: virtual_router_id: invalid value"),
        (
            KEEPALIVED.replace("nopreempt", "advert_int 300"),
            "f, line 7: vrrp_instance: vrrp[0].interval",
        ),
        (KEEPALIVED.replace("nopreempt", "@a priority 1"), "f, line 11: @a: conditions"),
        (
            HAPROXY.replace("cp2", "224.0.0.1"),
            "f, line 13: server: loadBalancers[0].backends[1].address",
        ),
        (
            HAPROXY.replace("8443", "8443 ssl"),
            "f, line 5: bind: kube-vip has no equivalent of `ssl`, so keep HAProxy",
        ),
        (HAPROXY.replace("8443", "90-80"), "f, line 5: bind: invalid port range"),
        ("a {".to_owned(), "f, line 1: a: missing }"),
        ("a {\n".repeat(100), "line 17: blocks are nested too deeply"),
        ("include f".to_owned(), "levels of includes"),
        (" ".repeat(MAX_BYTES + 1), "exceeds 1 MiB"),
    ] {
        let error = run(&[("f", &text)]).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn an_empty_file_among_others_is_reported() {
    let notes = run(&[("k", KEEPALIVED), ("h", "")]).unwrap().different;
    assert_eq!(notes[0], "h: the file has no settings");
}

#[test]
fn only_scripts_that_need_haproxy_are_omitted() {
    let keepalived = KEEPALIVED
        .replace("/srv/", "/etc/haproxy/")
        .replace("nopreempt", "notify_master \"systemctl restart haproxy\"");
    let yaml = run(&[("k", &keepalived), ("h", HAPROXY)]).unwrap().yaml;
    assert!(yaml.contains("name: disk") && !yaml.contains("notifyMaster"), "{yaml}");
    let keepalived = KEEPALIVED.replace("nopreempt", "notify_master /up.sh");
    let result =
        run(&[("k", &keepalived), ("h", HAPROXY), ("/up.sh", "service haproxy start")]).unwrap();
    assert!(result.breaking[0].contains("it starts HAProxy"));
}

#[test]
fn a_script_that_looks_for_haproxys_socket_is_undecided() {
    let keepalived = KEEPALIVED.replace("pgrep haproxy", "/check.sh");
    for (script, is_undecided) in [
        ("ss -ltn | grep -q :8443", true),
        ("PORT=8443\n/usr/bin/lsof -i :$PORT", true),
        ("netstat -l | grep :https || exit 1", true),
        ("grep -q :20FB /proc/net/tcp", true),
        ("ss -ltn | grep -q :6443", false),
        ("curl -k https://localhost:8443/", false),
    ] {
        let files = [("k", &*keepalived), ("h", HAPROXY), ("/check.sh", script)];
        let result = run_for_kernel(&files).unwrap();
        assert_eq!(result.yaml.contains("\nundecided:"), is_undecided, "{script}");

        // The proxy listens on every host, as HAProxy did.
        assert!(run(&files).unwrap().breaking.is_empty(), "{script}");
    }
}

#[test]
fn what_a_client_could_notice_is_a_difference() {
    for directive in [
        "option redispatch",
        "timeout client 5s",
        "maxconn 9",
        "option tcpka",
        "option httpclose",
        "stats uri /s",
    ] {
        let text =
            format!("defaults\n{directive}\nlisten a\nmode http\nbind :1\nserver a 10.0.0.1");
        let result = run_for_kernel(&[("k", KEEPALIVED), ("h", &text)]).unwrap();
        assert!(result.different.iter().any(|note| note.starts_with("h, line 2:")), "{result:?}");
    }
}

#[test]
fn large_sections_are_converted_or_refused_before_they_expand() {
    let import = |ports: u16, servers: u16, steps: usize| {
        let mut lines = vec![format!("listen a\nbind :1-{ports}\noption tcp-check")];
        lines.extend(vec!["tcp-check send x".to_owned(); steps]);
        lines.extend((1..=servers).map(|port| format!("server s{port} 10.0.0.1:{port} check")));
        run(&[("h", &lines.join("\n"))]).map_err(|error| error.to_string())
    };

    assert!(import(200, 200, 60).unwrap_err().contains("line 1: listen: expands to more than"));
    assert!(import(1, 19_000, 0).unwrap_err().contains("has 19000 servers"));
    assert_eq!(import(1, 4000, 1).unwrap().yaml.matches("10.0.0.1").count(), 4000);
}
