use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;
use crate::config::{CheckOptions, HealthCheck, HttpProbe, Probe};

fn check(backend: SocketAddr, probe: Probe) -> Check {
    let period = Duration::from_millis(30);
    let timeout = Duration::from_millis(500);
    Check { backend, how: HealthCheck { probe, period, timeout, ..HealthCheck::TCP } }
}

/// Keeps the `wanted` checks running, and returns their results.
fn follow(mut wanted: watch::Receiver<BTreeSet<Check>>) -> watch::Receiver<Healths> {
    let mut checks = Checks::default();
    let results = checks.subscribe();
    tokio::spawn(async move {
        loop {
            checks.set(&wanted.borrow_and_update(), &Verdicts::new());
            tokio::select! {
                () = checks.healths.closed() => return,
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    });
    results
}

fn get() -> Probe {
    Probe::Http(HttpProbe {
        path: "/healthz".into(),
        host: Some("backend".into()),
        status: (200, 299),
        tls: None,
    })
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    (listener, address)
}

/// Responds to each connection with the current value of `answer`, or hangs if it is empty.
fn serve(listener: TcpListener, answer: watch::Receiver<&'static str>) -> AbortHandle {
    let serve = async move {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else { continue };
            let answer = *answer.borrow();
            tokio::spawn(async move {
                let mut request = [0; 1024];
                let got = stream.read(&mut request).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..got]).into_owned();
                assert!(request.starts_with("GET /healthz HTTP/1.1\r\nHost: backend\r\n"));
                if answer.is_empty() {
                    std::future::pending::<()>().await;
                }
                let _ = stream.write_all(answer.as_bytes()).await;
            });
        }
    };
    tokio::spawn(serve).abort_handle()
}

async fn until(health: &mut watch::Receiver<Healths>, check: &Check, up: bool) -> Health {
    let known = health.wait_for(|all| {
        all.get(check).is_some_and(|health| health.up == up && !health.is_pending())
    });
    let timeout = Duration::from_secs(20);
    let all = tokio::time::timeout(timeout, known).await.expect("in time").expect("followed");
    all[check].clone()
}

#[tokio::test]
async fn a_saved_verdict_outlasts_one_failed_probe() {
    let (_, closed) = listener().await;
    let how = HealthCheck { period: Duration::from_hours(1), fall: 2, ..HealthCheck::TCP };
    let check = Check { backend: closed, how };

    let mut checks = Checks::default();
    let healths = checks.subscribe();
    checks.set(&[check.clone()].into(), &[(check.question(), None)].into());
    while healths.borrow()[&check].error.is_none() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    assert!(healths.borrow()[&check].up);
}

#[tokio::test]
async fn a_period_can_count_from_the_end_of_a_check_that_times_out() {
    let (listener, address) = listener().await;
    let options = CheckOptions { is_period_from_end: true, ..CheckOptions::default() };

    let mut check = check(address, get());
    check.how.period = Duration::from_millis(200);
    check.how.timeout = Duration::from_millis(200);
    check.how.options = Some(options.into());

    let started = Instant::now();
    let mut checks = Checks::default();
    checks.set(&[check].into(), &Verdicts::new());
    let _first = listener.accept().await.expect("a first check");
    let _second = listener.accept().await.expect("a second check");

    assert!(started.elapsed() >= Duration::from_millis(400));
}

#[tokio::test]
async fn with_haproxys_timing_a_backend_that_failed_its_first_check_needs_rise_successes() {
    let (listener, address) = listener().await;
    let (answer, answers) = watch::channel("HTTP/1.1 503 Unavailable\r\n\r\n");
    let _server = serve(listener, answers);

    let options = CheckOptions { is_period_from_end: true, ..CheckOptions::default() };
    let mut check = check(address, get());
    check.how.period = Duration::from_hours(1);
    check.how.rise = 2;
    check.how.options = Some(options.into());

    let mut checks = Checks::default();
    let mut healths = checks.subscribe();
    checks.set(&[check.clone()].into(), &Verdicts::new());
    until(&mut healths, &check, false).await;

    answer.send_replace("HTTP/1.1 200 OK\r\n\r\n");
    let after_one_success = healths.wait_for(|all| all[&check].error.is_none()).await;
    assert!(!after_one_success.expect("followed")[&check].up);
}

#[tokio::test]
async fn a_stopped_server_is_down_and_a_restarted_one_is_up() {
    let (listener, address) = listener().await;
    let check = check(address, Probe::Tcp);
    let (wanted, asked) = watch::channel([check.clone()].into());
    let mut health = follow(asked);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(until(&mut health, &check, true).await.error.is_none());
    drop(listener);
    let down = until(&mut health, &check, false).await;
    assert_eq!(down.error.as_deref(), Some("connect: connection refused"));
    let _listener = TcpListener::bind(address).await.expect("the same port");
    assert_eq!(until(&mut health, &check, true).await.error, None);
    wanted.send_replace(BTreeSet::new());
    while !health.borrow().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_closed_persistent_connection_triggers_an_early_probe() {
    let (listener, address) = listener().await;
    let mut check = check(address, Probe::Tcp);
    (check.how.held, check.how.period) = (true, Duration::from_secs(4));
    let (_wanted, asked) = watch::channel([check.clone()].into());
    let mut health = follow(asked);
    let connection = listener.accept().await.expect("the first probe");
    drop((listener, connection));
    let ended = Instant::now();
    let down = until(&mut health, &check, false).await;
    assert!(ended.elapsed() < Duration::from_secs(2), "after {:?}", ended.elapsed());
    assert_eq!(down.error.as_deref(), Some("connect: connection refused"));
    let _listener = TcpListener::bind(address).await.expect("the same port");
    let back = Instant::now();
    until(&mut health, &check, true).await;
    assert!(back.elapsed() < Duration::from_secs(2), "after {:?}", back.elapsed());
}

#[tokio::test]
async fn a_server_that_accepts_once_more_while_stopping_is_soon_down() {
    let (listener, address) = listener().await;
    let mut check = check(address, get());
    (check.how.held, check.how.period) = (true, Duration::from_secs(4));
    let (_wanted, asked) = watch::channel([check.clone()].into());
    let mut health = follow(asked);
    let (mut first, _) = listener.accept().await.expect("the first probe");
    first.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.expect("an answer");
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(first);
    let ended = Instant::now();
    drop(listener.accept().await.expect("an early probe"));
    drop(listener);
    until(&mut health, &check, false).await;
    assert!(ended.elapsed() < Duration::from_secs(2), "after {:?}", ended.elapsed());
}

#[tokio::test]
async fn a_server_that_stops_during_a_periodic_probe_is_soon_down() {
    let (listener, address) = listener().await;
    let mut check = check(address, get());
    (check.how.held, check.how.period) = (true, Duration::from_secs(3));
    let (_wanted, asked) = watch::channel([check.clone()].into());
    let mut health = follow(asked);
    let (mut first, _) = listener.accept().await.expect("the first probe");
    first.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.expect("an answer");
    drop(listener.accept().await.expect("the second probe"));
    drop(listener);
    let ended = Instant::now();
    until(&mut health, &check, false).await;
    assert!(ended.elapsed() < Duration::from_secs(2), "after {:?}", ended.elapsed());
}

#[tokio::test]
async fn only_a_good_status_is_up() {
    let (listener, address) = listener().await;
    let check = check(address, get());
    let (answer, answers) = watch::channel("HTTP/1.1 200 OK\r\n\r\n");
    let server = serve(listener, answers);
    let (_wanted, asked) = watch::channel([check.clone()].into());
    let mut health = follow(asked);
    for (bad, error) in [
        ("HTTP/1.1 503 Service Unavailable\r\n\r\n", "http: status 503"),
        ("SSH-2.0-x\r\n", "http: invalid HTTP response"),
        ("", "http: timeout after 500ms"),
    ] {
        answer.send_replace(bad);
        assert_eq!(until(&mut health, &check, false).await.error.as_deref(), Some(error));
        answer.send_replace("HTTP/1.1 204 No Content\r\n\r\n");
        until(&mut health, &check, true).await;
    }
    server.abort();
}

#[tokio::test]
async fn results_survive_a_change_of_the_interval() {
    let (listener, address) = listener().await;
    drop(listener);
    let before = check(address, Probe::Tcp);
    let mut after = before.clone();
    after.how.fall = 50;
    after.how.period = Duration::from_secs(60);
    let (wanted, asked) = watch::channel([before.clone()].into());
    let mut health = follow(asked);
    until(&mut health, &before, false).await;
    wanted.send_replace([after.clone()].into());
    while !health.borrow().contains_key(&after) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!health.borrow()[&after].up);
    assert!(!health.borrow().contains_key(&before));
}

#[tokio::test]
async fn an_unreadable_ca_file_is_inconclusive() {
    let (_listener, address) = listener().await;
    let Probe::Http(http) = get() else { unreachable!() };
    let file = crate::config::Trust::CaFile("/does/not/exist".into());
    let check = check(address, Probe::Http(HttpProbe { tls: Some(file), ..http }));
    let outcome = Prober::new(&check).probe().await;
    assert!(matches!(&outcome, Outcome::CouldNotRun(why) if why.contains("/does/not/exist")));
}

#[tokio::test]
async fn a_failure_names_a_check_port_that_is_not_the_backends() {
    let (_listener, address) = listener().await;
    let (_, closed) = listener().await;
    let mut check = check(address, Probe::Tcp);
    check.how.port = Some(closed.port());
    let (_wanted, checks) = watch::channel([check.clone()].into());
    let error = until(&mut follow(checks), &check, false).await.error.unwrap();
    assert!(error.ends_with(&format!("(check port {})", closed.port())), "{error}");
}

#[tokio::test]
async fn each_check_type_distinguishes_good_and_bad_responses() {
    const CHUNKED: &[u8] =
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nre\r\n3\r\nady\r\n0\r\n\r\n";
    let cases: [(&str, &[u8], Option<&str>); 21] = [
        (
            "type: http, expectRegex: '^lag=[0-9]$'",
            b"HTTP/1.0 200 OK\r\n\r\nlag=1|20",
            Some("does not match"),
        ),
        ("type: http, expectRegex: '^lag=[0-9]$'", b"HTTP/1.0 200 OK\r\n\r\nlag=|1", None),
        ("type: http, expect: ok", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok", None),
        (
            "type: http, expect: ok",
            b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\no",
            Some("does not match"),
        ),
        (
            "type: http, rejectRegex: bad",
            b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n",
            Some("missing"),
        ),
        ("type: http", b"HTTP/1.1 103 Early Hints\r\n\r\n|HTTP/1.1 200 OK\r\n\r\n", None),
        ("type: http, path: '/?q=<a>'", b"HTTP/1.1 200\nnot a header\n\n", None),
        ("type: mysql, user: u", b"\x01\0\0\0\x0a\x01\0\0\x02\0", None),
        ("type: mysql, user: u", b"\x01\0\0\0\x0a\x05\0\0\x02\xff\0\0No", Some("mysql: \"No\"")),
        ("type: mysql", b"\x07\0\0\0\xff\0\0Full", Some("mysql: \"Full\"")),
        ("type: mysql", b"SSH-2.0\r\n", Some("another protocol")),
        ("type: postgresql", b"R\0\0\0\x08\0\0\0\x0a", None),
        ("type: postgresql", b"E\0\0\0\x0fMstarting\0\0", Some("postgresql: \"starting\"")),
        ("type: redis", b"+PONG\r\n", None),
        ("type: redis", b"-LOADING\r\n", Some("wrong answer")),
        ("type: tls-hello", b"\x15\x03\x03\0\x02\x02\x28", None),
        ("type: tls-hello", b"HTTP/1.1 400 Bad\r\n", Some("tls: ")),
        ("sendHex: 'ff00', rejectRegex: '\\xfe'", b"\xfe", Some("reject")),
        ("type: http, expect: ready", CHUNKED, None),
        ("type: http, expect: chunked", CHUNKED, Some("does not match")),
        ("type: http, status: [204, 401]", CHUNKED, Some("status 200")),
    ];
    for (keys, answer, error) in cases {
        let text = format!(
            "{{singleNode: true, interface: a, loadBalancers: [{{port: 1, healthCheck: {{timeout: 20s, {keys}}}}}]}}"
        );
        let config = crate::config::Config::parse(&text, "", "host").unwrap();
        let how = config.health_checks().next().unwrap().1.clone();
        let (listener, backend) = listener().await;
        let server = async {
            let mut stream = listener.accept().await.unwrap().0;
            // A bar separates two segments.
            for (index, segment) in answer.split(|byte| *byte == b'|').enumerate() {
                if index > 0 {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
                stream.write_all(segment).await.unwrap();
            }
            stream.shutdown().await.unwrap();
            stream
        };
        let mut prober = Prober::new(&Check { backend, how });
        match (tokio::join!(prober.probe(), server).0, error) {
            (Outcome::Passed, None) => {}
            (Outcome::Failed { error: text, .. }, Some(error)) if text.contains(error) => {}
            (outcome, _) => panic!("{keys}: {outcome:?}"),
        }
    }
}

#[tokio::test]
async fn editing_a_check_does_not_admit_a_backend_that_failed_it() {
    let (_listener, address) = listener().await;
    let mut checks = Checks::default();
    let with_path = |path: &str| {
        let Probe::Http(http) = get() else { unreachable!() };
        check(address, Probe::Http(HttpProbe { path: path.into(), ..http }))
    };
    let [primary, replica, edited] = ["/primary", "/replica", "/leader"].map(with_path);
    let saved = [(primary.question(), Some("503".to_owned())), (replica.question(), None)];
    checks.set(&[primary, replica].into(), &saved.into());
    checks.set(&[edited.clone()].into(), &Verdicts::new());
    assert!(checks.subscribe().borrow()[&edited].is_pending());
}

#[tokio::test]
async fn a_shutdown_waits_for_the_probe_in_progress() {
    const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
    let (listener, address) = listener().await;
    let mut check = check(address, get());
    check.how.timeout = Duration::from_secs(20);
    let mut checks = Checks::default();
    checks.set(&[check].into(), &Verdicts::new());

    let (mut first, _) = listener.accept().await.unwrap();
    assert!(first.read(&mut [0; 1024]).await.unwrap() > 0);
    first.write_all(ANSWER).await.unwrap();
    let (mut second, _) = listener.accept().await.unwrap();
    assert!(second.read(&mut [0; 1024]).await.unwrap() > 0);

    let mut finished = std::pin::pin!(checks.finish());
    assert!(futures_util::FutureExt::now_or_never(&mut finished).is_none());
    second.write_all(ANSWER).await.unwrap();
    finished.await;
}

#[tokio::test]
async fn a_backend_is_unreachable_only_while_it_accepts_no_connections() {
    let (listener, address) = listener().await;
    let (_answer, answers) = watch::channel("HTTP/1.1 503 Unavailable\r\n\r\n");
    let server = serve(listener, answers);
    let mut check = check(address, get());
    let mut checks = Checks::default();
    let mut health = checks.subscribe();

    checks.set(&[check.clone()].into(), &Verdicts::new());
    until(&mut health, &check, false).await;
    assert!(checks.unreachable().is_empty());

    server.abort();
    let noticed = health.wait_for(|_| checks.unreachable().contains(&check));
    timeout(Duration::from_secs(20), noticed).await.expect("in time").expect("followed");

    check.how.period *= 2;
    checks.set(&[check.clone()].into(), &Verdicts::new());
    assert_eq!(checks.unreachable(), [check].into());

    checks.set(&BTreeSet::new(), &Verdicts::new());
    assert!(checks.unreachable().is_empty());
}
