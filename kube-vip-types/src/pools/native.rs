//! Parses the ConfigMap's `pool-NAME` keys: a list of addresses, or a YAML mapping.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Map, Value};

use super::{Advertisement, Method, NamedPool, Pool, Selector, quote};

pub const PREFIX: &str = "pool-";

const MAX_BYTES: usize = 32 << 10;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The weight of the only selector in `preferredNodes`.
const PREFERRED_NODES_WEIGHT: u32 = 1;

const FIELDS: &str = "addresses, autoAssign, priority, namespaces, namespaceSelector, serviceSelector, announce, \
                      interfaces, routers, communities, localPref, nodes, preferredNodes, failbackSeconds or \
                      nodeAddressPorts";

/// Parses the address pool `name` from the YAML `text` of its ConfigMap key, `pool-NAME`.
pub fn parse(name: &str, text: &str) -> Result<NamedPool, String> {
    if !is_valid_name(name) {
        return Err("invalid name: expected up to 63 lowercase letters, digits and dashes".into());
    }

    let mut draft = Draft {
        pool: NamedPool { auto_assign: true, ..NamedPool::default() },
        advertisement: Advertisement::default(),
        methods: None,
    };
    for (field, value) in &parse_fields(text)? {
        if let Err(error) = draft.set(field, value) {
            return Err(format!("{}: {error}", quote(field).trim_matches('"')));
        }
    }
    draft.finish()
}

/// Whether a pool's name can become part of a Lease's name.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&name.len()) && name.chars().all(is_allowed) && !name.ends_with('-')
}

/// A pool whose fields are being read.
struct Draft {
    pool: NamedPool,
    /// What the advertisements of all methods share.
    advertisement: Advertisement,
    /// The value of `announce`, if that is set.
    methods: Option<Vec<Option<Method>>>,
}

impl Draft {
    /// Parses one field of a pool's YAML into this draft. Fails for an unknown field or an invalid value.
    fn set(&mut self, field: &str, value: &Value) -> Result<(), String> {
        let Self { pool, advertisement, methods } = self;
        match field {
            "addresses" => pool.ranges = Pool::read_each(&list(value)?)?,
            "autoAssign" => pool.auto_assign = boolean(value)?,
            "priority" => pool.priority = Some(number(value)?),
            "namespaces" => pool.namespaces = list(value)?.into_iter().collect(),
            "namespaceSelector" => pool.namespace_selector = selector(value)?,
            "serviceSelector" => pool.services = selector(value)?,
            "announce" => *methods = Some(announce(&list(value)?)?),
            "interfaces" => advertisement.interfaces = list(value)?,
            "routers" => {
                advertisement.routers = list(value)?.into_iter().map(canonical_router).collect();
            }
            "communities" => advertisement.communities = list(value)?.try_into()?,
            "localPref" => advertisement.local_pref = Some(number(value)?),
            "nodes" => advertisement.nodes = selector(value)?,
            "preferredNodes" => {
                advertisement.preferred = vec![(PREFERRED_NODES_WEIGHT, selector(value)?)];
            }
            "failbackSeconds" => advertisement.failback_seconds = Some(number(value)?),
            "nodeAddressPorts" => pool.node_ports = ports(value)?,
            _ => return Err(format!("unknown field: expected {FIELDS}")),
        }
        Ok(())
    }

    /// Checks the fields against each other, and returns the pool with one advertisement for each method of announcing
    /// its addresses, such as ARP or BGP.
    fn finish(self) -> Result<NamedPool, String> {
        let Self { mut pool, advertisement, methods } = self;
        if pool.ranges.is_empty() {
            return Err("addresses: missing: expected e.g. 10.0.0.10-10.0.0.20".into());
        }

        // A pool of the nodes' own addresses is not announced.
        if pool.has_node_addresses() {
            let has_method = methods.as_ref().is_some_and(|methods| !methods.is_empty());
            if advertisement != Advertisement::default() || has_method {
                return Err("nodeAddressPorts excludes the fields for announcing".into());
            }
            return Ok(pool);
        }

        for method in methods.unwrap_or_else(|| implied_methods(&advertisement)) {
            pool.advertisements.push(Advertisement { method, ..advertisement.clone() });
        }
        Ok(pool)
    }
}

/// How a pool without the field `announce` is announced: by ARP if it names interfaces, and by BGP if it has BGP
/// settings. With neither, the only method is `None`, which stands for the agent's own mode.
fn implied_methods(fields: &Advertisement) -> Vec<Option<Method>> {
    let has_bgp_settings = !fields.routers.is_empty()
        || !fields.communities.0.is_empty()
        || fields.local_pref.is_some();
    let has_interfaces = !fields.interfaces.is_empty();

    match (has_interfaces, has_bgp_settings) {
        (true, true) => vec![Some(Method::Arp), Some(Method::Bgp)],
        (true, false) => vec![Some(Method::Arp)],
        (false, true) => vec![Some(Method::Bgp)],
        (false, false) => vec![None],
    }
}

/// Parses a pool's YAML into its fields, without the null ones. Anything but a mapping is taken as
/// `addresses`.
fn parse_fields(text: &str) -> Result<Map<String, Value>, String> {
    if text.len() > MAX_BYTES {
        return Err(format!("longer than {MAX_BYTES} bytes"));
    }

    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false, };
    match serde_saphyr::from_str_with_options(text, options) {
        Ok(Value::Object(fields)) => {
            Ok(fields.into_iter().filter(|(_, value)| !value.is_null()).collect())
        }
        Ok(Value::Null) => Ok(Map::new()),
        Ok(addresses) => Ok(Map::from_iter([("addresses".to_owned(), addresses)])),
        Err(error) => Err(format!("invalid YAML: {}", error.without_snippet())),
    }
}

fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err("expected text, not a list or mapping".into()),
    }
}

/// Parses a field into words. It may be a YAML sequence, or text separated by commas or blanks.
fn list(value: &Value) -> Result<Vec<String>, String> {
    let items = match value {
        Value::Array(items) => items.as_slice(),
        single => std::slice::from_ref(single),
    };
    let items: Vec<String> = items.iter().map(scalar).collect::<Result<_, _>>()?;
    let text = items.join(",");

    // Remove blanks around dashes, so that a range such as `10.0.0.1 - 10.0.0.9` stays one word.
    let parts: Vec<&str> = text.split('-').map(str::trim).collect();
    let text = parts.join("-");

    let words = text.split(|c: char| c == ',' || c.is_whitespace());
    Ok(words.filter(|word| !word.is_empty()).map(str::to_owned).collect())
}

fn boolean(value: &Value) -> Result<bool, String> {
    let text = scalar(value)?;
    text.to_lowercase().parse().map_err(|_| format!("{} is not true or false", quote(&text)))
}

fn number(value: &Value) -> Result<u32, String> {
    let text = scalar(value)?;
    text.parse().map_err(|_| format!("{} is not a number from 0 to {}", quote(&text), u32::MAX))
}

/// Parses a non-empty list of ports.
pub fn ports(value: &Value) -> Result<BTreeSet<u16>, String> {
    let mut ports = BTreeSet::new();
    for word in list(value)? {
        let Some(port) = word.parse().ok().filter(|port| *port > 0) else {
            return Err(format!("{} is not a port from 1 to 65535", quote(&word)));
        };
        ports.insert(port);
    }

    if ports.is_empty() {
        return Err("expected ports, like 80, 443".into());
    }
    Ok(ports)
}

fn selector(value: &Value) -> Result<Selector, String> {
    let Ok(text) = scalar(value) else {
        return Err("expected a label selector as text, like zone=a".into());
    };
    text.parse()
}

/// Parses the methods in a pool's `announce` field. The word `none` gives an empty list, so that the pool is not
/// announced.
///
/// Every element is `Some`. In an [`Advertisement`], `None` stands for the agent's own mode, which this field cannot
/// name.
fn announce(words: &[String]) -> Result<Vec<Option<Method>>, String> {
    if matches!(words, [word] if word.eq_ignore_ascii_case("none")) {
        return Ok(Vec::new());
    }
    words.iter().map(|word| method(word).map(Some)).collect()
}

fn method(word: &str) -> Result<Method, String> {
    match word.to_lowercase().as_str() {
        "arp" => Ok(Method::Arp),
        "bgp" => Ok(Method::Bgp),
        _ => Err(format!("{} is invalid: expected arp, bgp, [arp, bgp] or none", quote(word))),
    }
}

fn canonical_router(router: String) -> String {
    router.parse::<IpAddr>().map_or(router, |address| address.to_string())
}
