//! Imported HTTP checks judge odd servers as HAProxy does.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Host, eventually, program};

use crate::haproxy::{TIMEOUT, haproxy, lab};

const SHORT: &str = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok";
const SHORT_CHUNKS: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n";
const REJECTION: &str = "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n";

/// The check, the answer to a request without a foreign Host header, whether the server closes, and the verdict.
const CASES: [(&str, &str, bool, bool); 8] = [
    ("option httpchk", SHORT, true, true),
    ("option httpchk GET / HTTP/1.1", SHORT, true, true),
    ("option httpchk\nhttp-check send hdr Host app.test", SHORT, true, true),
    ("option httpchk\nhttp-check send hdr Host other.test", SHORT, true, false),
    ("option httpchk GET /\nhttp-check expect string ok", SHORT, true, true),
    ("option httpchk GET /\nhttp-check expect string ok", SHORT_CHUNKS, false, true),
    ("option httpchk GET /\nhttp-check expect ! string bad", SHORT, true, true),
    ("option httpchk GET /\nhttp-check expect string fine", SHORT, true, false),
];

#[test]
fn a_host_header_or_a_short_body_changes_no_verdict() -> Result<()> {
    let lab = lab()?;
    let [ours, theirs, server] = ["n1", "n2", "x1"].map(|name| lab.host(name));

    let mut config = String::new();
    for (port, (check, answer, closes, _)) in (9000..).zip(CASES) {
        serve(server, port, answer, closes)?;
        writeln!(config, "listen l{port}\nbind :{port}\n{check}")?;
        writeln!(config, "server s {}:{port} check inter 1s", server.v4())?;
    }
    let logging =
        "global\nlog stderr format raw daemon\ndefaults\nlog global\noption log-health-checks\n";
    let reference = haproxy(theirs, &format!("{logging}{config}"))?;

    let file = ours.directory().join("haproxy.cfg").display().to_string();
    fs::write(&file, config)?;
    let imported =
        ours.run(&[&program()?.to_string_lossy(), "sample", "config", "--from", &file])?;
    let agent = Agent::start_with(ours, &imported)?;

    for (port, (check, _, _, is_up)) in (9000..).zip(CASES) {
        eventually(TIMEOUT, &format!("{check:?} at port {port}"), || {
            let verdict = if is_up { "succeeded" } else { "failed" };
            ensure!(
                reference.log().contains(&format!("l{port}/s {verdict}")),
                "{}",
                reference.log()
            );

            let status = agent.status()?;
            let mut proxies = status["proxies"].as_array().into_iter().flatten();
            let proxy = proxies.find(|proxy| proxy["port"] == port).context("no proxy")?;
            let health = &proxy["backends"][0]["health"];
            ensure!(health["up"] == is_up, "{health}");
            Ok(())
        })?;
    }
    Ok(())
}

fn serve(host: &Host, port: u16, answer: &'static str, closes: bool) -> Result<()> {
    let listener = host.in_net(|| Ok(TcpListener::bind((host.v4(), port))?))?;
    thread::spawn(move || {
        let mut open = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap_or_default();
            let request = String::from_utf8_lossy(&request[..length]).to_lowercase();

            let is_foreign = request.contains("\nhost:") && !request.contains("app.test");
            let _ = stream.write_all(if is_foreign { REJECTION } else { answer }.as_bytes());
            if !closes {
                open.push(stream);
            }
        }
    });
    Ok(())
}
