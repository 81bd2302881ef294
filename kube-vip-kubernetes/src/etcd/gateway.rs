//! A client for etcd's JSON gateway, which serves the gRPC API over HTTP. It is on by default since etcd 3.4.
//!
//! The `etcd-client` crate would need gRPC and `protoc`.

use std::time::Duration;

use http::Request as HttpRequest;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use super::{Answer, Entry, Request};

/// The key prefix of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPrefix {
    /// The election's name; a key is this, a slash and the number of a lease.
    election: String,
    name: String,
}

impl KeyPrefix {
    /// `election` is `NAMESPACE-LEASE` and `name` is the node name, as in Go kube-vip.
    pub fn new(election: String, name: String) -> Self {
        Self { election, name }
    }

    /// The etcd lease ID: a 31-bit hash that marks the agent `name` as fenced, followed by `number`. Go kube-vip
    /// derives its IDs differently.
    fn lease(&self, name: &str, number: u64) -> u64 {
        let all = [self.election.as_bytes(), b"/", name.as_bytes(), b"/fenced"].concat();
        let mark = fnv(&all) >> 33;
        (mark << 32) | (number & u64::from(u32::MAX))
    }

    fn prefix(&self) -> String {
        format!("{}/", self.election)
    }

    /// Path and body of a request.
    pub(super) fn encode(&self, request: Request, length: Duration) -> (&'static str, Value) {
        let bytes = |text: String| json!(ByteString(text.into_bytes()));
        let own = |number| self.lease(&self.name, number);
        let id = |number| own(number).to_string();
        match request {
            Request::Grant(lease) => {
                let seconds = length.as_secs().to_string();
                ("/v3/lease/grant", json!({ "ID": id(lease), "TTL": seconds }))
            }
            Request::Renew(lease) => ("/v3/lease/keepalive", json!({ "ID": id(lease) })),
            Request::Leave(lease) => ("/v3/lease/revoke", json!({ "ID": id(lease) })),
            Request::Enter(lease) => {
                let key = bytes(format!("{}{:x}", self.prefix(), own(lease)));
                let compare = json!({
                    "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0",
                });
                let value = bytes(self.name.clone());
                let put = json!({ "key": key, "value": value, "lease": id(lease) });
                let body = json!({
                    "compare": [compare],
                    "success": [{ "request_put": put }],
                    "failure": [{ "request_range": { "key": key } }],
                });
                ("/v3/kv/txn", body)
            }
            Request::Look => {
                // `0` follows `/` in ASCII, so this range covers the prefix.
                let (first, end) = (bytes(self.prefix()), bytes(format!("{}0", self.election)));
                let order = json!({
                    "key": first, "range_end": end, "limit": "1",
                    "sort_target": "CREATE", "sort_order": "ASCEND",
                });
                ("/v3/kv/range", order)
            }
        }
    }

    /// Parses a response; `None` if it is malformed.
    pub(super) fn parse_response(&self, request: Request, body: &Value) -> Option<Answer> {
        Some(match request {
            Request::Grant(_) => parse_lease_response(body),
            Request::Renew(_) => parse_lease_response(body.get("result")?),
            Request::Leave(_) => Answer::Gone,
            Request::Enter(_) => {
                let made = number(&body["header"], "revision");
                let found = body.pointer("/responses/0/response_range/kvs/0");
                let before = found.map(|entry| number(entry, "create_revision"));
                Answer::Entered(if body["succeeded"] == true { made } else { before? })
            }
            Request::Look => Answer::First(match body.pointer("/kvs/0") {
                Some(entry) => Some(self.entry(entry)?),
                None => None,
            }),
        })
    }

    fn entry(&self, entry: &Value) -> Option<Entry> {
        let text = |key: &str| {
            let bytes: ByteString = serde_json::from_value(entry.get(key)?.clone()).ok()?;
            Some(String::from_utf8_lossy(&bytes.0).into_owned())
        };
        let name = text("value")?;
        let key = text("key")?;
        let lease = key.strip_prefix(&self.prefix())?;
        let lease = u64::from_str_radix(lease, 16).ok();
        let fenced = lease.is_some_and(|lease| lease == self.lease(&name, lease));
        Some(Entry { revision: number(entry, "create_revision"), name, fenced })
    }
}

/// Maps etcd's "lease not found" error to [`Answer::Gone`].
pub(super) fn refusal(error: &kube::Error) -> Option<Answer> {
    let kube::Error::Api(status) = error else { return None };
    status.message.contains("lease not found").then_some(Answer::Gone)
}

/// Parses a lease response. An expired lease has TTL 0, which the gateway omits.
fn parse_lease_response(body: &Value) -> Answer {
    match number(body, "TTL") {
        0 => Answer::Gone,
        seconds => Answer::Alive(Duration::from_secs(seconds)),
    }
}

/// The gateway encodes 64-bit integers as strings.
fn number(body: &Value, key: &str) -> u64 {
    let text = body.get(key).and_then(Value::as_str);
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// FNV-1a with 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Builds a JSON POST request.
pub(super) fn http(path: &str, body: &Value) -> Result<HttpRequest<Vec<u8>>, http::Error> {
    let request = HttpRequest::post(path).header("content-type", "application/json");
    request.body(body.to_string().into_bytes())
}
