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
fn run(files: &[(&str, &str)]) -> Result<Imported> {
    let paths: Vec<PathBuf> =
        files.iter().filter(|it| it.0.len() == 1).map(|it| it.0.into()).collect();
    import(&paths, &Overrides::default(), &Files(files))
}

#[track_caller]
fn assert_means(imported: &Imported, expected: &str) {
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
  use_vmac
  authentication {
    auth_type PASS
    auth_pass 1234
  }
  virtual_ipaddress { 10.0.0.100/24 dev eth1 label eth1:1 }
  track_script {
    proxy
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
fn a_pair_is_converted_and_every_omission_is_named() {
    let imported = run(&[("h", HAPROXY), ("k", KEEPALIVED)]).unwrap();
    assert_means(
        &imported,
        r#"
interface: bond0
vip: 10.0.0.100
vrrp:
  {name: api, id: 7, preempt: false, password: "1234", vipInterfaces: {10.0.0.100: eth1},
   track: [{name: disk, command: "/bin/test -e '/srv/a b'", weight: -20, period: 1s, fall: 1, rise: 1}]}
loadBalancers:
- name: api
  port: 8443
  bindToVip: true
  allDown: refuse
  healthCheck: {type: https, insecureSkipVerify: true, path: /readyz, status: 200, period: 500ms, fall: 2}
  backends: [{address: 10.0.0.1, port: 6443, weight: 3}, {address: 10.0.0.2, port: 6443}]
"#,
    );
    let places: Vec<&str> =
        imported.notes.iter().filter_map(|note| Some(note.split_once(':')?.0)).collect();
    let expected = "k, line 2; k, line 4; k, line 12; k, line 17; k, line 17; k, line 19; \
                    h, line 5; h, line 13; h, line 13; h, lines 14-16";
    assert_eq!(places.join("; "), expected, "{:#?}", imported.notes);
    assert!(!format!("{imported:?}").contains("hunter2"));
}

#[test]
fn an_unknown_directive_or_word_is_reported_wherever_it_is() {
    for (text, lines) in [(KEEPALIVED, 8..14), (HAPROXY, 1..13)] {
        for (index, addition, offset) in
            lines.flat_map(|it| [(it, "\nmystery 1", 2), (it, " mystery", 1)])
        {
            let mut lines: Vec<String> =
                text.lines().map(|it| it.split('#').take(1).collect()).collect();
            lines[index] += addition;
            let notes = run(&[("f", &lines.join("\n"))]).unwrap().notes;
            let place = format!("f, line {}:", index + offset);
            assert!(
                notes.iter().any(|it| it.starts_with(&place) && it.contains("not imported")),
                "{place} {notes:#?}"
            );
        }
    }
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
vip: [10.0.0.8, 10.0.0.9, 10.0.0.7]
loadBalancers:
- {name: tcp-10.0.0.8-80, port: 80, vip: [10.0.0.8, 10.0.0.9], allDown: refuse, sessionAffinity: ClientIP,
   sessionAffinityTimeout: 50s, healthCheck: {period: 3s, timeout: 3s, rise: 1}, backends: [{address: 10.0.0.1, port: 8080}]}
- {name: tcp-10.0.0.7-80, port: 80, vip: 10.0.0.7, allDown: refuse, healthCheck: {type: none},
   backends: [{address: 10.0.0.2, weight: 250}]}
";
    assert_means(&run(&[("k", text)]).unwrap(), expected);
}

#[test]
fn refusals_name_the_line_and_the_cause() {
    for (text, expected) in [
        (KEEPALIVED.replace("PASS", "AH"), "f, line 14: auth_type: only PASS"),
        (KEEPALIVED.replace("id 7", "id 300"), "f, line 10: virtual_router_id: invalid value"),
        (
            KEEPALIVED.replace("nopreempt", "advert_int 0.5"),
            "f, line 7: vrrp_instance: vrrp[0].interval",
        ),
        (KEEPALIVED.replace("nopreempt", "@a priority 1"), "f, line 11: @a: conditions"),
        (
            HAPROXY.replace("cp2", "127.0.0.1"),
            "f, line 13: server: loadBalancers[0].backends[1].address",
        ),
        (HAPROXY.replace("cp2", "cp3"), "f, line 13: server: failed to resolve"),
        (HAPROXY.replace("maxconn 9", "send-proxy-v2"), "`send-proxy-v2` on line 13"),
        (HAPROXY.replace("8443", "8443\ntcp-request connection reject"), "`tcp-request` on line 6"),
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
    let notes = run(&[("k", KEEPALIVED), ("h", "")]).unwrap().notes;
    assert_eq!(notes[0], "h: the file has no settings");
}
