//! Ports in `mode http`.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::{Connection, Host, Site, eventually, program};
use serde_json::Value;

use super::super::{TIMEOUT, health_page};
use super::{Balancer, file, vip};

/// Returns what the server has received.
fn get(connection: &mut Connection, target: &str) -> Result<Value> {
    let status = connection.ask(&format!("GET {target} HTTP/1.1\r\nHost: shop.test\r\n\r"))?;
    ensure!(status.starts_with("HTTP/1.1 200"), "{status}");

    while connection.read_line()? != "\r\n" {}
    Ok(serde_json::from_str(&connection.read_line()?)?)
}

fn servers_of(connection: &mut Connection) -> Result<Vec<String>> {
    let mut hosts = BTreeSet::new();
    for _ in 0..4 {
        hosts.insert(get(connection, "/")?["host"].as_str().context("no host")?.to_owned());
    }
    Ok(hosts.into_iter().collect())
}

pub(super) fn requests_leave_a_server_that_is_down(balancer: &Balancer<'_>) -> Result<()> {
    let [x1, x2] = ["x1", "x2"].map(|name| balancer.lab.host(name));
    let _sites = [Site::start(x1, 8081)?, Site::start(x2, 8081)?];
    let _first_page = health_page(x1, 200)?;
    let second_page = health_page(x2, 200)?;
    balancer.serve(
        "listen shop
           bind :85
           mode http
           option forwardfor
           option httpchk
           default-server check port 8008 inter 200
           server a 10.77.0.151:8081
           server b 10.77.0.152:8081",
    )?;
    balancer.expect_server("10.77.0.151:8081", "state", "up")?;
    balancer.expect_server("10.77.0.152:8081", "state", "up")?;

    let mut connection = balancer.connect(85)?;
    ensure!(servers_of(&mut connection)? == ["x1", "x2"]);

    let headers = &get(&mut connection, "/")?["headers"];
    let client = balancer.lab.host("c1").v4().to_string();
    ensure!(headers["host"] == "shop.test" && headers["x-forwarded-for"] == client, "{headers}");

    drop(second_page);
    balancer.expect_server("10.77.0.152:8081", "state", "down")?;
    ensure!(servers_of(&mut connection)? == ["x1"]);
    Ok(())
}

pub(super) fn requests_leave_an_idle_connection_to_a_silent_server(
    balancer: &Balancer<'_>,
) -> Result<()> {
    let [x1, x2] = ["x1", "x2"].map(|name| balancer.lab.host(name));
    let _sites = [Site::start(x1, 8091)?, Site::start(x2, 8091)?];
    balancer.serve(
        "listen unchecked
           bind :95
           mode http
           option redispatch
           timeout connect 200ms
           timeout server 1m
           server a 10.77.0.151:8091
           server b 10.77.0.152:8091",
    )?;
    let mut connection = eventually(TIMEOUT, "the port", || balancer.connect(95))?;
    ensure!(servers_of(&mut connection)? == ["x1", "x2"]);

    ensure!(while_silent(x2, 8091, || servers_of(&mut connection))? == ["x1"]);
    Ok(())
}

/// HAProxy keeps fewer idle connections, so its clients get the error after the connect timeout.
pub(super) fn requests_do_not_wait_for_a_server_that_is_known_to_be_silent(
    balancer: &Balancer<'_>,
) -> Result<()> {
    let server = balancer.lab.host("x1");
    let _site = Site::start(server, 8092)?;
    balancer.serve(
        "listen alone
           bind :96
           mode http
           retries 0
           timeout connect 200ms
           timeout server 3s
           server a 10.77.0.151:8092",
    )?;
    let mut returning = eventually(TIMEOUT, "the port", || balancer.connect(96))?;
    get(&mut returning, "/")?;

    while_silent(server, 8092, || {
        for mut connection in [balancer.connect(96)?, returning] {
            let status = connection.ask("GET / HTTP/1.1\r\nHost: shop.test\r\n\r")?;
            ensure!(status.starts_with("HTTP/1.1 503"), "{status}");
        }
        Ok(())
    })
}

fn while_silent<T>(server: &Host, port: u16, work: impl FnOnce() -> Result<T>) -> Result<T> {
    server.shell(&format!(
        "nft 'add table inet silent
              add chain inet silent input {{ type filter hook input priority 0; }}
              add rule inet silent input tcp dport {port} drop'"
    ))?;
    let result = work();
    server.shell("nft delete table inet silent")?;
    result
}

pub(super) fn each_request_is_logged_as_text(balancer: &Balancer<'_>) -> Result<()> {
    const SECTION: &str =
        "listen logged\n bind :86\n mode http\n log stdout local0\n server a 10.77.0.151:8081";
    const TARGET: &str = r#"/?","end":"forged\"#;

    let _site = Site::start(balancer.lab.host("x1"), 8081)?;
    let imported = file(balancer.lab, Some(SECTION))?;
    balancer.reload(&imported.replace("accessLog: text", "accessLog: json"))?;

    let mut connection = balancer.connect(86)?;
    get(&mut connection, TARGET)?;

    let line: Value = serde_json::from_str(&balancer.expect_logged(&["\"logged\""])?)?;
    ensure!(
        line["target"] == TARGET.replace('"', "%22")
            && line["status"] == 200
            && line["end"] == "done",
        "{line}"
    );
    ensure!(line["client"] == connection.local()?.to_string(), "{line}");
    ensure!(line["server"] == "10.77.0.151:8081" && line["bytes_out"].as_u64() > Some(0), "{line}");
    Ok(())
}

/// As under systemd, both outputs go to one socket. Nothing reads it.
pub(super) fn a_stalled_log_stalls_nothing_else(balancer: &Balancer<'_>) -> Result<()> {
    const FILE: &str = "{singleNode: true, interface: eth0, prometheusServer: ':2112', prometheusDetails: true, loadBalancers: [{port: 80, \
        listen: all, forwardingMethod: proxy, mode: http, accessLog: text, backends: [{address: 10.77.0.151, port: 8081}]}]}";

    let [c1, n2, x1] = ["c1", "n2", "x1"].map(|name| balancer.lab.host(name));
    let _site = Site::start(x1, 8081)?;

    let path = n2.directory().join("stalled.yaml");
    fs::write(&path, FILE)?;

    let (_journal, output) = UnixStream::pair()?;
    let mut command = n2.command("sh");
    command.args(["-c", "exec $0 start -c $1 >&0 2>&0"]).arg(program()?).arg(path);
    command.stdin(OwnedFd::from(output));
    let mut agent = n2.spawn("stalled", command)?;

    let mut connection = eventually(TIMEOUT, "the proxy", || {
        let mut connection = Connection::open(c1, (n2.v4(), 80).into())?;
        get(&mut connection, "/")?;
        Ok(connection)
    })?;
    let target = "/".repeat(1000);
    for _ in 0..4000 {
        get(&mut connection, &target)?;
    }
    n2.shell(&format!("{} reload", program()?.display()))?;

    let (_, metrics) = n2.page(([127, 0, 0, 1], 2112).into(), "/metrics")?;
    let lost =
        metrics.lines().find_map(|line| line.strip_prefix("kube_vip_access_log_lost_lines_total "));
    ensure!(lost.is_some_and(|count| count != "0"), "{lost:?} lines were lost");
    agent.terminate(TIMEOUT).map(drop)
}

pub(super) fn requests_wait_for_the_first_check(balancer: &Balancer<'_>) -> Result<()> {
    let x1 = balancer.lab.host("x1");
    let _site = Site::start(x1, 8081)?;
    let slow_page = x1.in_net(|| Ok(TcpListener::bind("0.0.0.0:8009")?))?;
    balancer.serve(
        "listen green
           bind :89
           mode http
           option httpchk
           timeout queue 1m
           server a 10.77.0.151:8081 check port 8009 inter 30s",
    )?;

    let mut connection = balancer.connect(89)?;
    thread::scope(|scope| {
        let request = scope.spawn(|| get(&mut connection, "/"));
        thread::sleep(Duration::from_millis(200));

        let (mut check, _) = slow_page.accept()?;
        read_head(&check)?;
        check.write_all(b"HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n")?;
        request.join().expect("the client does not panic").map(drop)
    })
}

fn read_head(stream: &TcpStream) -> Result<String> {
    let mut head = String::new();
    let mut reader = BufReader::with_capacity(1, stream);
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the connection has ended after {head:?}");
    }
    Ok(head)
}

/// The test plays both the client and the server.
pub(super) fn unusual_exchanges_pass(balancer: &Balancer<'_>) -> Result<()> {
    const UPLOAD: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9000000\r\n";
    const REFUSAL: &str = "HTTP/1.1 413 Too Large\r\ncontent-length: 0\r\n\r\n";

    let listener = balancer.lab.host("x1").in_net(|| Ok(TcpListener::bind("0.0.0.0:8082")?))?;
    balancer.serve(
        "listen odd\n bind :90\n mode http\n timeout http-request 1s\n server a 10.77.0.151:8082",
    )?;

    let send = |text: &str| {
        let mut client = balancer.lab.host("c1").in_net(|| Ok(TcpStream::connect(vip(90))?))?;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.write_all(text.as_bytes())?;
        anyhow::Ok(client)
    };
    let answer = |expected: &str, text: &str| {
        let (mut server, _) = listener.accept()?;
        let head = read_head(&server)?;
        ensure!(head.contains(expected), "{head}");
        server.write_all(text.as_bytes())?;
        anyhow::Ok(server)
    };
    let expect = |client: &TcpStream, parts: &[&str]| {
        let head = read_head(client)?;
        ensure!(parts.iter().all(|part| head.contains(part)), "no {parts:?} in {head}");
        Ok(())
    };

    let client = send(&format!("{UPLOAD}expect: 100-continue\r\n\r\n"))?;
    let _server = answer("100-continue", REFUSAL)?;
    expect(&client, &["413", "connection: close"])?;

    let client = send(&format!("{UPLOAD}expect: 100-continue\r\n\r\n"))?;
    let _server = answer("100-continue", "HTTP/1.1 100 Continue\r\n\r\n")?;
    expect(&client, &["100 Continue"])?;

    for _ in 0..20 {
        let client = send(&format!("{UPLOAD}\r\n"))?;
        let mut uploader = client.try_clone()?;
        thread::spawn(move || uploader.write_all(&vec![0; 9_000_000]));
        drop(answer("POST", REFUSAL)?);
        expect(&client, &["413"])?;
    }

    let client = send("GET / HTTP/1.1\r\nhost: a\r\n\r\n")?;
    answer("GET", "HTTP/1.1 204 OK\r\nfolded: a\r\n b\r\n\r\n")?;
    expect(&client, &["folded: a b"])?;

    let client = send("CONNECT a:443 HTTP/1.1\r\nhost: a:443\r\n\r\n")?;
    let mut server = answer("CONNECT", "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?;
    expect(&client, &["200"])?;
    server.write_all(b"through\r\n\r\n")?;
    expect(&client, &["through"])?;

    expect(&send("GET / HTTP/1.1\r\n")?, &["408"])
}
