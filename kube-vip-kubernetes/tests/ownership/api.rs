//! The registry's requests, against a server on loopback that is overloaded or refuses them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kube_vip_kubernetes::client::{Access, ClientOptions};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::ownership::{Api as _, ApiError, REGISTRY, RegistryApi};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

/// Answers with the status code and message that `respond` returns for a request line.
struct Server {
    api: RegistryApi,
    requests: Arc<Mutex<Vec<String>>>,
    kubeconfig: std::path::PathBuf,
}

impl Server {
    async fn start(respond: impl Fn(&str) -> (u16, &'static str) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let address = listener.local_addr().expect("an address");
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 4096];
                let length = stream.read(&mut request).await.unwrap_or_default();
                let request = String::from_utf8_lossy(&request[..length]);
                let Some((line, _)) = request.split_once(" HTTP/") else { continue };
                log.lock().expect("the log").push(line.to_owned());
                let _ = stream.write_all(response(respond(line)).as_bytes()).await;
                // Closing with unread data would reset the connection.
                tokio::spawn(async move { stream.read_to_end(&mut Vec::new()).await });
            }
        });
        let kubeconfig = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("registry-{}.conf", address.port()));
        let config = json!({
            "clusters": [{ "name": "c", "cluster": { "server": format!("http://{address}") } }],
            "contexts": [{ "name": "c", "context": { "cluster": "c" } }],
            "current-context": "c",
        });
        std::fs::write(&kubeconfig, config.to_string()).expect("a kubeconfig");
        let options = ClientOptions { kubeconfig: Some(kubeconfig.clone()), ..Default::default() };
        let api = RegistryApi::new(Access::new(options), name(REGISTRY), Duration::from_secs(30));
        Self { api, requests, kubeconfig }
    }

    fn lists(&self) -> usize {
        self.requests.lock().expect("the log").iter().filter(|it| is_list(it)).count()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.kubeconfig);
    }
}

fn response((code, message): (u16, &str)) -> String {
    let (header, body) = match code {
        200 => ("", json!({ "metadata": {}, "items": [{ "metadata": { "name": message } }] })),
        // API Priority and Fairness sends no Status object.
        429 => ("Retry-After: 1\r\n", json!("Too many requests, please try again later.")),
        404 => ("", json!({ "kind": "Status", "code": code, "reason": "NotFound" })),
        _ => ("", json!({ "kind": "Status", "code": code, "message": message })),
    };
    let body = body.to_string();
    let length = body.len();
    format!(
        "HTTP/1.1 {code} \r\n{header}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

fn is_list(line: &str) -> bool {
    !line.contains("/leases/")
}

fn name(name: &str) -> LeaseName {
    LeaseName { namespace: "shop".to_owned(), name: name.to_owned() }
}

fn names(count: usize) -> BTreeSet<LeaseName> {
    (0..count).map(|number| name(&format!("lease-{number}"))).collect()
}

#[tokio::test]
async fn leases_are_read_while_lists_are_throttled() {
    let mut server = Server::start(|line| if is_list(line) { (429, "") } else { (404, "") }).await;
    assert_eq!(server.api.read_leases(&names(3)).await.len(), 3);
    assert_eq!(server.lists(), 0);
    let (mut unread, start) = (names(40), Instant::now());
    for _ in 0..3 {
        let read = server.api.read_leases(&unread).await;
        unread.retain(|name| !read.contains_key(name));
    }
    assert_eq!(unread, BTreeSet::new());
    assert!(server.lists() as u64 <= 1 + start.elapsed().as_secs(), "{}", server.lists());
}

#[tokio::test]
async fn leases_are_listed_if_they_are_many_or_get_is_forbidden() {
    let respond = |line: &str| if is_list(line) { (200, "lease-1") } else { (403, "") };
    for count in [2, 100] {
        let mut server = Server::start(respond).await;
        let leases = server.api.read_leases(&names(count)).await;
        assert_eq!((leases.len(), server.lists()), (count, 1));
        assert!(leases[&name("lease-0")].is_none() && leases[&name("lease-1")].is_some());
    }
}

#[tokio::test]
async fn a_retry_waits_for_retry_after() {
    let (mut server, start) = (Server::start(|_| (429, "")).await, Instant::now());
    assert!(matches!(server.api.read_registry().await, Err(ApiError::Failed(_))));
    assert!(server.api.read_leases(&names(1)).await.is_empty());
    assert!(matches!(server.api.write_registry(String::new()).await, Err(ApiError::Failed(_))));
    assert!(start.elapsed() >= Duration::from_secs(2), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_write_that_admission_denies_is_forbidden_whatever_its_code() {
    for (code, message, is_forbidden) in [
        (400, "admission webhook \"a\" denied the request: no", true),
        (500, "admission webhook \"a\" denied the request: no", true),
        (401, "ValidatingAdmissionPolicy 'a' with binding 'a' denied request: no", true),
        (413, "too large", true),
        (422, "invalid", true),
        (401, "Unauthorized", false),
        (409, "modified", false),
        (500, "etcdserver: request timed out", false),
    ] {
        let mut server = Server::start(move |_| (code, message)).await;
        let result = server.api.write_registry(String::new()).await;
        assert_eq!(matches!(result, Err(ApiError::Forbidden(_))), is_forbidden, "{result:?}");
        // A Lease that cannot be read must not pass for a deleted one.
        assert!(server.api.read_leases(&names(1)).await.is_empty(), "{code}");
    }
}
