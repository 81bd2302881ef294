//! `bgp_peers`: routers as `ADDRESS:AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD`.
//!
//! Error messages never show the password, nor a later field that could be part of a password containing a colon.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use kube_vip_bgp::Community;
use kube_vip_bgp::bfd::Timers;

use crate::config::{LabelTerm, Password, Router, RouterAddress, is_link_local};
use crate::text::{nearest, quote, words};

const PEER_SYNTAX: &str = "ADDRESS:AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD";

const OPTIONS: [&str; 9] = [
    "communities",
    "local_pref",
    "med",
    "mpbgp_ipv4",
    "mpbgp_ipv6",
    "mpbgp_nexthop",
    "nodes",
    "passive",
    "ttl",
];

/// MP-BGP next hop selection for the IP family that the session does not use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OtherFamily {
    /// Use `v4` and `v6` instead of an address of the session's interface.
    pub(super) fixed: bool,
    pub(super) v4: Option<Ipv4Addr>,
    pub(super) v6: Option<Ipv6Addr>,
}

impl OtherFamily {
    /// Applies one of the settings that choose the BGP next hop for the IP family that a session does not use. `key` is
    /// `mpbgp_ipv4`, `mpbgp_ipv6` or else `mpbgp_nexthop`. Empty `text` changes nothing.
    pub(super) fn set(&mut self, key: &str, text: &str) -> anyhow::Result<()> {
        if text.is_empty() {
            return Ok(());
        }

        match key {
            "mpbgp_ipv4" => self.v4 = Some(parse(text, "an IPv4 address")?),
            "mpbgp_ipv6" => {
                self.v6 = Some(parse(text.trim_matches(['[', ']']), "an IPv6 address")?);
            }
            _ => self.fixed = is_fixed_next_hop(text)?,
        }
        Ok(())
    }

    /// Sets these next hops on a BGP peer if they are fixed. Otherwise the peer is returned unchanged.
    pub fn apply(self, router: Router) -> Router {
        if self.fixed {
            Router { next_hop4: self.v4, next_hop6: self.v6, ..router }
        } else {
            router
        }
    }
}

/// Parses `mpbgp_nexthop` into whether the next hops are configured, rather than taken from the session's interface.
fn is_fixed_next_hop(text: &str) -> anyhow::Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "fixed" => Ok(true),
        "auto_sourceip" | "auto_sourceif" => Ok(false),
        _ => bail!("{} is invalid: expected fixed, auto_sourceip or auto_sourceif", quote(text)),
    }
}

/// Parses BGP peers separated by commas or newlines, and skips lines that start with `#`. A peer uses
/// `default_next_hops` unless its options override them.
///
/// # Errors
/// One message for each entry that is invalid or a duplicate.
pub fn routers(text: &str, default_next_hops: OtherFamily) -> Result<Vec<Router>, Vec<String>> {
    const BYTE_ORDER_MARK: char = '\u{feff}';

    let lines = text.trim_start_matches(BYTE_ORDER_MARK).split(['\r', '\n']);
    let entries = lines.filter(|line| !line.trim().starts_with('#')).flat_map(words::list);

    let mut routers: Vec<Router> = Vec::new();
    let mut errors = Vec::new();
    for (index, entry) in entries.enumerate() {
        let number = index + 1;
        match parse_router(entry, default_next_hops) {
            Ok(router) if is_duplicate(&router, &routers) => {
                errors.push(format!(
                    "router {number}: {} is listed twice; remove one",
                    router.address
                ));
            }
            Ok(router) => routers.push(router),
            Err(reason) => errors.push(format!("router {number}: {reason}")),
        }
    }

    if errors.is_empty() { Ok(routers) } else { Err(errors) }
}

/// Whether one of the `earlier` BGP peers has the same address and port, and selects the same nodes.
fn is_duplicate(router: &Router, earlier: &[Router]) -> bool {
    earlier.iter().any(|other| other.is_at(router) && other.nodes == router.nodes)
}

/// Parses one BGP peer, `ADDRESS:AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD`, of which the last fields may be absent.
///
/// `next_hops` has the default next hops for the IP family that the session does not use. The options may override
/// them.
fn parse_router(entry: &str, mut next_hops: OtherFamily) -> anyhow::Result<Router> {
    let (address, rest) = split_address(entry)?;
    let fields = Fields::split(rest);

    let remote_as = parse_remote_as(fields.remote_as, &address)?;
    let mut router = Router::new(address, remote_as);
    router.password = Password::new(fields.password.as_bytes()).map_err(anyhow::Error::msg)?;
    if !fields.multihop.trim().is_empty() {
        router.ttl = multihop_ttl(fields.multihop)?;
    }
    if !fields.port.trim().is_empty() {
        let port = parse_in_range(fields.port, 1, 65535).map_err(|why| anyhow!("PORT: {why}"))?;
        router.port = port as u16;
    }

    // Go kube-vip v0.9 and v1.0 put the options after a slash instead (`legacy_options`).
    for option in fields.options.split(';').chain(fields.legacy_options.split(';')) {
        if !option.trim().is_empty() {
            set_option(&mut router, &mut next_hops, option)?;
        }
    }

    router.bfd = parse_bfd(fields.bfd).map_err(|why| anyhow!("BFD: {why}"))?;
    if router.passive && matches!(router.address, RouterAddress::Unnumbered(_)) {
        bail!("passive: not supported for unnumbered peers");
    }
    Ok(next_hops.apply(router))
}

/// The unparsed fields after a BGP peer's address. An absent field is empty.
struct Fields<'a> {
    remote_as: &'a str,
    password: &'a str,
    multihop: &'a str,
    port: &'a str,
    options: &'a str,
    bfd: &'a str,
    /// Options in the syntax of Go kube-vip v0.9 and v1.0.
    legacy_options: &'a str,
}

impl<'a> Fields<'a> {
    /// Splits `AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD`, the text after a BGP peer's address.
    fn split(text: &'a str) -> Self {
        // Go kube-vip v0.9 and v1.0 put options after a slash, and have no port field.
        let (text, legacy_options) = match text.find("/mpbgp_") {
            Some(slash) => (&text[..slash], &text[slash + 1..]),
            None => (text, ""),
        };

        // Options may contain colons, so the last two fields stay together at first.
        let mut parts = text.splitn(5, ':');
        let remote_as = parts.next().unwrap_or_default();
        let password = parts.next().unwrap_or_default();
        let multihop = parts.next().unwrap_or_default();
        let port = parts.next().unwrap_or_default();
        let (options, bfd) = split_bfd(parts.next().unwrap_or_default());
        Self { remote_as, password, multihop, port, options, bfd, legacy_options }
    }
}

/// Parses a BGP peer's AS number. An unnumbered peer may leave it empty or 0; the result is then `None`, which accepts
/// any AS.
fn parse_remote_as(text: &str, address: &RouterAddress) -> anyhow::Result<Option<u32>> {
    match (text.trim(), address) {
        ("" | "0", RouterAddress::Unnumbered(_)) => Ok(None),
        ("", RouterAddress::Numbered(_)) => bail!("the AS is missing; expected {PEER_SYNTAX}"),
        (asn, _) => system(asn).map(Some).map_err(|why| anyhow!("AS: {why}")),
    }
}

/// Parses the MULTIHOP field into the TTL that it asks for.
fn multihop_ttl(text: &str) -> anyhow::Result<Option<u8>> {
    let why = "MULTIHOP is invalid: expected true or false; a password cannot contain a colon";
    let is_multihop = words::boolean(text.trim()).context(why)?;
    Ok(is_multihop.then_some(Router::MULTIHOP_TTL))
}

/// Splits the last two fields of a BGP peer, `OPTIONS:BFD`; the BFD field is empty if it is absent. Options may contain
/// colons too, in communities and IPv6 addresses, so the text after the last colon may still belong to them.
fn split_bfd(text: &str) -> (&str, &str) {
    let Some((options, last)) = text.rsplit_once(':') else { return (text, "") };

    let is_bfd_field = if last.contains('=') {
        // `a=65000:1;b=2` ends with another option.
        false
    } else if options.is_empty() {
        // In `:VALUE` there is no option that the value could belong to.
        true
    } else if last.is_empty() {
        // `a=1:` has an empty BFD field, but `a=fd00::` ends with an IPv6 address.
        !options.ends_with(':')
    } else {
        // `a=1:true` and `a=1:true;300;300;3` have a BFD field, but `a=65000:1` ends with a community.
        last.contains(';') || matches!(last, "true" | "false")
    };
    if is_bfd_field { (options, last) } else { (text, "") }
}

/// Parses the address at the start of a BGP peer's entry, and returns it with the remaining colon-separated fields. The
/// address is `[IPV6]`, `unnumbered:INTERFACE` or `IPV4`.
fn split_address(entry: &str) -> anyhow::Result<(RouterAddress, &str)> {
    if let Some(bracketed) = entry.strip_prefix('[') {
        let (address, rest) = bracketed.split_once(']').context("the address has no closing ]")?;
        let address = router_address(address).map_err(anyhow::Error::msg)?;
        return Ok((RouterAddress::Numbered(address), rest.strip_prefix(':').unwrap_or(rest)));
    }

    let (first_field, rest) = entry.split_once(':').unwrap_or((entry, ""));
    if first_field.trim().eq_ignore_ascii_case("unnumbered") {
        let (interface, rest) = rest.split_once(':').unwrap_or((rest, ""));
        return match interface.trim() {
            "" => bail!("the interface is missing; use e.g. unnumbered:eth1"),
            name => Ok((RouterAddress::Unnumbered(name.to_owned()), rest)),
        };
    }

    // Without brackets, an IPv6 address has been cut at its first colon, which leaves up to four hexadecimal digits.
    let is_start_of_ipv6 =
        first_field.len() <= 4 && first_field.chars().all(|c| c.is_ascii_hexdigit());
    if is_start_of_ipv6 && rest.contains(':') {
        bail!("an IPv6 address needs brackets, like [fd00::1]:65000");
    }

    let address = router_address(first_field).map_err(anyhow::Error::msg)?;
    Ok((RouterAddress::Numbered(address), rest))
}

/// Parses a BGP peer's IP address, with or without brackets. It must be unicast, and not IPv6 link-local.
pub fn router_address(text: &str) -> Result<IpAddr, String> {
    let without_brackets = text.trim().trim_matches(['[', ']']);
    let address = parse::<IpAddr>(without_brackets, "an IP address")
        .map_err(|error| error.to_string())?
        .to_canonical();

    if address.is_unspecified() || address.is_multicast() {
        return Err(format!("{address} is invalid: expected a unicast address"));
    }
    if address.is_ipv6() && is_link_local(address) {
        return Err(format!("{address} is link-local; use unnumbered:INTERFACE in bgp_peers"));
    }
    Ok(address)
}

/// Parses a non-zero autonomous system (AS) number.
pub fn system(text: &str) -> Result<u32, String> {
    parse_in_range(text, 1, u32::MAX).map_err(|error| error.to_string())
}

/// Applies one `key=value` option of a BGP peer to `router`, or to its `next_hops`. An unknown key is an error, with a
/// suggestion if there is a similar one.
fn set_option(
    router: &mut Router,
    next_hops: &mut OtherFamily,
    option: &str,
) -> anyhow::Result<()> {
    let (key_as_written, value) = option.split_once('=').unwrap_or((option, ""));
    let key = key_as_written.trim().to_ascii_lowercase();
    if !OPTIONS.contains(&key.as_str()) {
        let hint = match nearest(&key, &OPTIONS) {
            Some(meant) => format!("did you mean {meant}?"),
            None => format!("expected one of {}", OPTIONS.join(", ")),
        };
        bail!("unknown option {}; {hint}", quote(key_as_written.trim()));
    }

    set_known_option(router, next_hops, &key, value.trim()).map_err(|why| anyhow!("{key}: {why}"))
}

/// Applies the BGP peer option `key`, which must be one of [`OPTIONS`]. The `mpbgp_` options go to `next_hops`.
fn set_known_option(
    router: &mut Router,
    next_hops: &mut OtherFamily,
    key: &str,
    text: &str,
) -> anyhow::Result<()> {
    match key {
        "communities" => {
            router.attributes.communities = Community::list(text).map_err(anyhow::Error::msg)?;
        }
        "local_pref" => router.attributes.local_pref = Some(parse_in_range(text, 0, u32::MAX)?),
        "med" => router.attributes.med = Some(parse_in_range(text, 0, u32::MAX)?),
        "nodes" => {
            router.nodes =
                text.split_whitespace().map(parse_label_term).collect::<Result<_, _>>()?;
        }
        "passive" => router.passive = parse_boolean(text)?,
        "ttl" => router.ttl = Some(parse_in_range(text, 1, 255)? as u8),
        _ => next_hops.set(key, text)?,
    }
    Ok(())
}

/// Parses one term of a label selector: `key`, `!key`, `key=value`, `key==value` or `key!=value`.
fn parse_label_term(text: &str) -> anyhow::Result<LabelTerm> {
    let term = match text.split_once('=') {
        // Splitting at the first `=` leaves the `!` of `!=` with the key, and the second `=` of `==` with the value.
        Some((key, value)) => LabelTerm {
            key: key.trim_end_matches('!').to_owned(),
            value: Some(value.trim_start_matches('=').to_owned()),
            negated: key.ends_with('!'),
        },
        None => LabelTerm {
            key: text.trim_start_matches('!').to_owned(),
            value: None,
            negated: text.starts_with('!'),
        },
    };

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let is_valid_key = !term.key.is_empty() && term.key.chars().all(is_allowed);
    let is_valid_value = term.value.as_ref().is_none_or(|value| value.chars().all(is_allowed));
    ensure!(
        is_valid_key && is_valid_value,
        "{} is invalid: expected key, !key, key=value or key!=value",
        quote(text)
    );
    Ok(term)
}

/// Parses a BGP peer's BFD field: `ENABLE`, or `ENABLE;RECEIVE;TRANSMIT;MULTIPLIER` with intervals in milliseconds.
/// Returns `None` if BFD is not enabled. An empty timer keeps its default.
fn parse_bfd(text: &str) -> anyhow::Result<Option<Timers>> {
    let fields: Vec<&str> = text.split(';').map(str::trim).collect();
    let (enable, receive, transmit, multiplier) = match fields[..] {
        [enable] => (enable, "", "", ""),
        [enable, receive, transmit, multiplier] => (enable, receive, transmit, multiplier),
        _ => bail!("{} is invalid: expected four fields, like true;300;300;3", quote(text)),
    };

    if enable.is_empty() || !parse_boolean(enable)? {
        return Ok(None);
    }

    let mut timers = Timers::default();
    if !receive.is_empty() {
        timers.receive = bfd_interval("receive", receive)?;
    }
    if !transmit.is_empty() {
        timers.transmit = bfd_interval("transmit", transmit)?;
    }
    if !multiplier.is_empty() {
        timers.multiplier =
            parse_in_range(multiplier, 1, 255).map_err(|why| anyhow!("multiplier: {why}"))? as u8;
    }
    Ok(Some(timers))
}

fn bfd_interval(name: &str, text: &str) -> anyhow::Result<Duration> {
    let milliseconds =
        parse_in_range(text, 10, 60_000).map_err(|why| anyhow!("{name} interval: {why}"))?;
    Ok(Duration::from_millis(milliseconds.into()))
}

fn parse_boolean(text: &str) -> anyhow::Result<bool> {
    words::boolean(text)
        .with_context(|| format!("{} is invalid: expected true or false", quote(text)))
}

fn parse_in_range(text: &str, min: u32, max: u32) -> anyhow::Result<u32> {
    let number = text.trim().parse().ok().filter(|number| (min..=max).contains(number));
    number.with_context(|| {
        format!("{} is invalid: expected an integer from {min} to {max}", quote(text))
    })
}

pub(super) fn parse<T: FromStr>(text: &str, what: &str) -> anyhow::Result<T> {
    text.trim().parse().map_err(|_| anyhow!("{} is invalid: expected {what}", quote(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(text: &str) -> Router {
        routers(text, OtherFamily::default()).unwrap().remove(0)
    }

    fn at(address: &str) -> Router {
        Router::new(RouterAddress::Numbered(address.parse().unwrap()), Some(65000))
    }

    #[test]
    fn every_go_kube_vip_peer_format_is_parsed() {
        let v4 = at("10.0.0.1");
        let v6 = at("fd00::1");
        let password = Password::new(b"a/b=c;d").unwrap();
        let fixed = Router { next_hop6: "fd00::".parse().ok(), ..v4.clone() };
        let timers =
            Timers { transmit: Duration::from_millis(50), multiplier: 5, ..Timers::default() };
        let unnumbered = |asn| Router::new(RouterAddress::Unnumbered("eth1".into()), asn);
        for (text, expected) in [
            ("10.0.0.1:65000", v4.clone()),
            ("10.0.0.1:65000::false", v4.clone()),
            ("10.0.0.1:65000:::::", v4.clone()),
            ("[fd00::1]:65000::false:179:mpbgp_nexthop=auto_sourceif;mpbgp_ipv4=", v6.clone()),
            ("[fd00::1]:65000::false/mpbgp_nexthop=auto_sourceip", v6),
            (
                "10.0.0.1:65000:a/b=c;d:true:1179",
                Router { password, ttl: Some(50), port: 1179, ..v4.clone() },
            ),
            ("10.0.0.1:65000::false/mpbgp_nexthop=fixed;mpbgp_ipv6=fd00::", fixed.clone()),
            ("10.0.0.1:65000::::mpbgp_nexthop=fixed;mpbgp_ipv6=fd00::", fixed.clone()),
            (
                "10.0.0.1:65000::::mpbgp_nexthop=fixed;mpbgp_ipv6=fd00:::true;;50;5",
                Router { bfd: Some(timers), ..fixed },
            ),
            (
                "10.0.0.1:65000::::ttl=9:true",
                Router { ttl: Some(9), bfd: Some(Timers::default()), ..v4.clone() },
            ),
            ("10.0.0.1:65000:::::true;;;", Router { bfd: Some(Timers::default()), ..v4.clone() }),
            ("10.0.0.1:65000:::::false;300;300;3", v4),
            ("unnumbered:eth1", unnumbered(None)),
            ("unnumbered:eth1:65000::false", unnumbered(Some(65000))),
        ] {
            assert_eq!(one(text), expected, "{text}");
        }
    }

    #[test]
    fn options_choose_attributes_and_nodes() {
        let router = one(
            "10.0.0.1:65000::::MED = 5; local_pref=200;passive=true;ttl=255;nodes=rack=a zone!=b edge !old;\
             communities=65000:1 no-export 1:2:3",
        );
        assert_eq!((router.attributes.med, router.attributes.local_pref), (Some(5), Some(200)));
        assert_eq!(
            router.attributes.communities,
            Community::list("1:2:3,65000:1,no-export").unwrap()
        );
        assert_eq!((router.passive, router.ttl), (true, Some(255)));
        let met = |labels: &[(&str, &str)]| -> Vec<bool> {
            let labels = labels.iter().map(|(key, it)| ((*key).into(), (*it).into())).collect();
            router.nodes.iter().map(|term| term.is_met(&labels)).collect()
        };
        assert_eq!(met(&[("rack", "a"), ("edge", "")]), [true; 4]);
        assert_eq!(met(&[("rack", "b"), ("zone", "b"), ("old", "")]), [false; 4]);
    }

    #[test]
    fn peer_lists_tolerate_a_bom_comments_and_any_line_ending() {
        let saved = "\u{feff}# rack a\r\n 10.0.0.1:65000 \r\n\r\n[fd00::1]:65000,\r\n";
        for line_end in ["\r\n", "\n", "\r"] {
            let read = routers(&saved.replace("\r\n", line_end), OtherFamily::default());
            assert_eq!(read, Ok(vec![at("10.0.0.1"), at("fd00::1")]), "{line_end:?}");
        }
    }

    #[test]
    fn each_wrong_field_is_named_and_no_password_shown() {
        let long = format!("10.0.0.1:1:{}", "hush".repeat(21));
        for (text, expected) in [
            ("10.0.0.1", "the AS is missing"),
            ("router:1:hush", "\"router\" is invalid: expected an IP address"),
            ("fd00::1:1:hush", "an IPv6 address needs brackets"),
            ("[fd00::1:1:hush", "the address has no closing ]"),
            ("[fe80::1]:1", "fe80::1 is link-local"),
            ("0.0.0.0:1", "0.0.0.0 is invalid: expected a unicast address"),
            ("unnumbered", "the interface is missing"),
            ("10.0.0.1:0:hush", "AS: \"0\" is invalid: expected an integer from 1 to 4294967295"),
            (&long, "the password has 84 bytes"),
            ("10.0.0.1:1:hush:hush", "MULTIHOP is invalid: expected true or false"),
            ("10.0.0.1:1:hush::65536", "PORT: \"65536\" is invalid: expected an integer"),
            (
                "10.0.0.1:1:hush:::comunities=1:1",
                "unknown option \"comunities\"; did you mean communities?",
            ),
            (
                "10.0.0.1:1:hush:::communities=1:65536",
                "communities: invalid BGP community \"1:65536\"",
            ),
            (
                "10.0.0.1:1:hush:::mpbgp_nexthop=self",
                "mpbgp_nexthop: \"self\" is invalid: expected fixed",
            ),
            (
                "10.0.0.1:1:hush:::mpbgp_ipv4=::1",
                "mpbgp_ipv4: \"::1\" is invalid: expected an IPv4 address",
            ),
            ("10.0.0.1:1:hush:::nodes=(a)", "nodes: \"(a)\" is invalid: expected key"),
            ("10.0.0.1:1:hush::::true;300", "BFD: \"true;300\" is invalid: expected four fields"),
            (
                "10.0.0.1:1:hush::::true;1;;",
                "BFD: receive interval: \"1\" is invalid: expected an integer from 10",
            ),
            ("10.0.0.1:1:hush::::true;;;0", "BFD: multiplier: \"0\""),
            ("unnumbered:eth1:::::passive=true", "passive: not supported"),
            ("10.0.0.9:2", "10.0.0.9 is listed twice"),
        ] {
            let problems =
                routers(&format!("10.0.0.9:1,{text}"), OtherFamily::default()).unwrap_err();
            let [problem] = &problems[..] else { panic!("{problems:?}") };
            assert!(problem.starts_with(&format!("router 2: {expected}")), "{text}: {problem}");
            assert!(!problem.contains("hush"), "{problem}");
        }
    }
}
