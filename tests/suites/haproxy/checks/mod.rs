//! Real servers neither block our checks, nor log more than under HAProxy's.
//!
//! kube-vip on n1 checks the servers on x1, while HAProxy on n2 checks those on x2.

mod odd_servers;
mod servers;

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Agent, Lab, Process, VIPS, brief_or, eventually};

use self::servers::{MARIADB, MYSQL, NGINX, POSTGRESQL, Program, REDIS, certify};
use super::{TIMEOUT, haproxy, lab};

/// The port, our check, HAProxy's directive, and its options for the server. `CA` stands for the certificate.
type Check = (u16, &'static str, &'static str, &'static str);

/// The checks of a round run together. A login would reset MySQL's count of errors, so it has the last round.
type Rounds = [&'static [Check]; 3];

const TLS: &str = "check-ssl verify none";

const OF_MYSQL: Rounds = [
    &[(3306, "type: tcp", "", "")],
    &[(3306, "type: mysql", "option mysql-check", "")],
    &[
        (3306, "type: mysql, user: probe", "option mysql-check user probe post-41", ""),
        (3306, "type: mysql, user: secure", "", ""),
        (3306, "type: mysql, user: probe, caFile: CA, host: db.test", "", ""),
    ],
];

const OF_POSTGRESQL: Rounds = [
    &[(5432, "type: tcp", "", "")],
    &[(5432, "type: postgresql", "option pgsql-check user postgres", "")],
    &[
        (5432, "type: postgresql, user: secure", "", ""),
        (5432, "type: postgresql, caFile: CA", "", ""),
    ],
];

const OF_REDIS: Rounds = [
    &[(6379, "type: tcp", "", ""), (6380, "type: tcp", "", "")],
    &[(6379, "type: redis, role: master", "option redis-check", "")],
    &[
        (6380, "type: redis, caFile: CA", "option redis-check", TLS),
        (6380, "type: tls, caFile: CA", "", TLS),
    ],
];

const OF_NGINX: Rounds = [
    &[(8080, "type: tcp", "", ""), (8443, "type: tls-hello", "option ssl-hello-chk", "")],
    &[(8080, "type: http, expect: ok", "option httpchk", "")],
    &[
        (8443, "type: https, caFile: CA, host: db.test", "option httpchk", TLS),
        (8443, "type: tls, caFile: CA, host: db.test", "", TLS),
    ],
];

#[test]
fn mariadb_postgresql_redis_and_nginx_accept_our_checks() -> Result<()> {
    compare(&[
        (MARIADB, OF_MYSQL),
        (POSTGRESQL, OF_POSTGRESQL),
        (REDIS, OF_REDIS),
        (NGINX, OF_NGINX),
    ])
}

#[test]
#[ignore = "needs MySQL's installation directory in KUBE_VIP_MYSQL"]
fn mysql_accepts_our_checks() -> Result<()> {
    compare(&[(MYSQL, OF_MYSQL)])
}

#[test]
fn a_certificate_from_another_ca_or_for_another_name_fails() -> Result<()> {
    let lab = lab()?;
    let own = certify(lab.host("x1"))?;
    let other = certify(lab.host("x2"))?;
    let _server = NGINX.start(lab.host("x1"))?;

    for (check, ca) in
        [("type: tls, caFile: CA", other), ("type: tls, caFile: CA, host: other.test", own)]
    {
        let mut agent =
            Agent::start_with(lab.host("n1"), &our_file(&[(8443, check, "", "")], &ca)?)?;
        agent.wait_until(check, |status| {
            status["frontends"].to_string().contains("invalid peer certificate")
        })?;
        agent.stop()?;
    }
    Ok(())
}

fn compare(programs: &[(Program, Rounds)]) -> Result<()> {
    let lab = lab()?;
    let ca = certify(lab.host("x1"))?;
    certify(lab.host("x2"))?;
    for name in ["x1", "x2"] {
        // MySQL counts errors only for hosts that it could look up.
        let [n1, n2] = ["n1", "n2"].map(|node| (node, lab.host(node).v4().into()));
        lab.host(name).lead(&[n1, n2, ("vip", VIPS[0])])?;
    }

    let mut pairs = Vec::new();
    for (program, _) in programs {
        pairs.push([program.start(lab.host("x1"))?, program.start(lab.host("x2"))?]);
    }

    for round in 0..3 {
        let starts = Vec::from_iter(
            pairs.iter().map(|pair| pair.each_ref().map(|server| server.log().len())),
        );
        let checks = Vec::from_iter(programs.iter().flat_map(|(_, rounds)| rounds[round]).copied());
        run(&lab, &checks, &ca)?;

        for (((program, _), pair), start) in programs.iter().zip(&pairs).zip(starts) {
            expect_no_more_lines(&format!("{}, round {round}", program.name), pair, start)?;
        }
    }
    Ok(())
}

/// MySQL blocks a host after 100 errors.
fn run(lab: &Lab, checks: &[Check], ca: &str) -> Result<()> {
    let mut haproxy = haproxy(lab.host("n2"), &haproxy_file(checks)?)?;
    let mut agent = Agent::start_with(lab.host("n1"), &our_file(checks, ca)?)?;
    agent.wait_ready()?;
    sleep(Duration::from_millis(100) * brief_or(110, 1000));

    // `doctor` uses the probes of outlier detection.
    for _ in 0..brief_or(3, 110) {
        eventually(TIMEOUT, "no problem", || agent.cli(&["doctor", "tcp-1"]))?;
    }

    let status = agent.status()?;
    for index in 0..checks.len() {
        let health = &status["frontends"][index]["backends"][0]["health"];
        ensure!(health["up"] == true && !agent.log().contains("is down"), "{}", agent.log());
    }

    agent.stop()?;
    haproxy.expect_running()
}

fn expect_no_more_lines(
    what: &str,
    [ours, theirs]: &[Process; 2],
    starts: [usize; 2],
) -> Result<()> {
    let log = ours.log().split_off(starts[0]);
    let our_lines = log.lines().count();
    let their_lines = theirs.log()[starts[1]..].lines().count();
    println!("{what}: {our_lines} lines, and {their_lines} under HAProxy");

    // HAProxy's period begins when a check ends. Finding out that a server needs TLS costs one line.
    ensure!(our_lines <= their_lines * 5 / 4 + 2, "{what}:\n{log}");
    Ok(())
}

fn our_file(checks: &[Check], ca: &str) -> Result<String> {
    let mut text = format!("interface: eth0\nsingleNode: true\nvip: {}\nloadBalancers:\n", VIPS[0]);
    for (number, (port, check, ..)) in (1..).zip(checks) {
        writeln!(
            text,
            "- {{port: {number}, bindToVip: true, backends: [{{address: 10.77.0.151, port: {port}}}], \
             healthCheck: {{period: 100ms, timeout: 10s, fall: 1, {}}}}}",
            check.replace("CA", ca)
        )?;
    }
    Ok(text)
}

fn haproxy_file(checks: &[Check]) -> Result<String> {
    let mut text = String::new();
    for (number, (port, _, directive, options)) in (1..).zip(checks) {
        writeln!(text, "listen l{number}\n bind :{number}\n timeout check 10s\n {directive}")?;
        writeln!(text, " server a 10.77.0.152:{port} check inter 100 {options}")?;
    }
    Ok(text)
}
