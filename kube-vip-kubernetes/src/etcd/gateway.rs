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

    /// Builds the etcd lease ID of the host `name`: a 31-bit hash of the election and the name,
    /// followed by the low 32 bits of `number`.
    ///
    /// Go kube-vip derives its IDs differently. So the hash shows other hosts that this agent is
    /// fenced: its kernel stops answering for the VIP before the lease expires.
    fn lease_id(&self, name: &str, number: u64) -> u64 {
        let hashed = [self.election.as_bytes(), b"/", name.as_bytes(), b"/fenced"].concat();
        let mark = fnv(&hashed) >> 33;
        (mark << 32) | (number & u64::from(u32::MAX))
    }

    fn prefix(&self) -> String {
        format!("{}/", self.election)
    }

    /// Returns the URL path and JSON body of `request` for etcd's gateway. `ttl` applies to a new lease. A request
    /// names its lease by a random number, from which the etcd lease ID is derived.
    pub(super) fn encode(&self, request: Request, ttl: Duration) -> (&'static str, Value) {
        match request {
            Request::Grant(lease_number) => {
                let seconds = ttl.as_secs().to_string();
                (
                    "/v3/lease/grant",
                    json!({ "ID": self.own_lease_id(lease_number), "TTL": seconds }),
                )
            }
            Request::Renew(lease_number) => {
                ("/v3/lease/keepalive", json!({ "ID": self.own_lease_id(lease_number) }))
            }
            // Leaving the election revokes the lease, entering it creates a key, and looking reads the oldest key.
            Request::Leave(lease_number) => {
                ("/v3/lease/revoke", json!({ "ID": self.own_lease_id(lease_number) }))
            }
            Request::Enter(lease_number) => ("/v3/kv/txn", self.create_key_body(lease_number)),
            Request::Look => ("/v3/kv/range", self.oldest_key_body()),
        }
    }

    /// The ID of one of this host's leases, as the gateway expects it.
    fn own_lease_id(&self, number: u64) -> String {
        self.lease_id(&self.name, number).to_string()
    }

    /// Builds the JSON of an etcd transaction that creates this host's key, or reads it if it exists. The key is
    /// attached to the lease whose ID derives from `lease_number`, and its value is the node name.
    fn create_key_body(&self, lease_number: u64) -> Value {
        // The key ends in the lease ID, in hexadecimal.
        let lease_id = self.lease_id(&self.name, lease_number);
        let key = to_base64(format!("{}{lease_id:x}", self.prefix()));
        let value = to_base64(self.name.clone());

        // A create revision of 0 means that the key does not exist.
        let is_missing = json!({
            "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0",
        });
        let put = json!({ "key": key, "value": value, "lease": lease_id.to_string() });
        json!({
            "compare": [is_missing],
            "success": [{ "request_put": put }],
            "failure": [{ "request_range": { "key": key } }],
        })
    }

    /// A range request for the oldest key of the election.
    fn oldest_key_body(&self) -> Value {
        // `0` follows `/` in ASCII, so this range covers the prefix.
        let first = to_base64(self.prefix());
        let end = to_base64(format!("{}0", self.election));
        json!({
            "key": first, "range_end": end, "limit": "1",
            "sort_target": "CREATE", "sort_order": "ASCEND",
        })
    }

    /// Parses etcd's JSON response to `request`; `None` if it is malformed.
    pub(super) fn parse_response(&self, request: Request, body: &Value) -> Option<Answer> {
        Some(match request {
            Request::Grant(_) => parse_lease_response(body),
            Request::Renew(_) => parse_lease_response(body.get("result")?),
            // The lease has been revoked.
            Request::Leave(_) => Answer::Gone,
            // The transaction has created this host's key.
            Request::Enter(_) if body["succeeded"] == true => {
                Answer::Entered(integer_field(&body["header"], "revision"))
            }
            // The transaction found that this host's key exists already, and has read it.
            Request::Enter(_) => {
                let existing = body.pointer("/responses/0/response_range/kvs/0")?;
                Answer::Entered(integer_field(existing, "create_revision"))
            }
            // A range request for the election's oldest key.
            Request::Look => Answer::First(match body.pointer("/kvs/0") {
                Some(entry) => Some(self.parse_entry(entry)?),
                None => None,
            }),
        })
    }

    /// Parses a candidate's key-value pair: the key ends in its lease ID in hexadecimal, and the
    /// value is its node name.
    fn parse_entry(&self, entry: &Value) -> Option<Entry> {
        let name = from_base64(entry.get("value")?)?;
        let key = from_base64(entry.get("key")?)?;

        let hex_id = key.strip_prefix(&self.prefix())?;
        // An agent is fenced if its kernel stops answering for the VIP before its lease expires. Such an agent builds
        // its IDs with `lease_id`, which puts a hash of its name into the upper half.
        let fenced = u64::from_str_radix(hex_id, 16).is_ok_and(|id| {
            let id_with_name_hash = self.lease_id(&name, id);
            id == id_with_name_hash
        });
        Some(Entry { revision: integer_field(entry, "create_revision"), name, fenced })
    }
}

/// Whether etcd has rejected a request because its lease does not exist.
pub(super) fn is_lease_not_found(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    status.message.contains("lease not found")
}

/// Parses a lease response. An expired lease has TTL 0, which the gateway omits.
fn parse_lease_response(body: &Value) -> Answer {
    match integer_field(body, "TTL") {
        0 => Answer::Gone,
        seconds => Answer::Alive(Duration::from_secs(seconds)),
    }
}

fn to_base64(text: String) -> Value {
    json!(ByteString(text.into_bytes()))
}

fn from_base64(value: &Value) -> Option<String> {
    let ByteString(bytes) = serde_json::from_value(value.clone()).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads a 64-bit integer, which the gateway encodes as a string; 0 if it is missing or invalid.
fn integer_field(body: &Value, key: &str) -> u64 {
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
pub(super) fn json_post(path: &str, body: &Value) -> Result<HttpRequest<Vec<u8>>, http::Error> {
    let request = HttpRequest::post(path).header("content-type", "application/json");
    request.body(body.to_string().into_bytes())
}
