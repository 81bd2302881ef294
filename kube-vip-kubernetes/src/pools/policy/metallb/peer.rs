//! `BGPPeer` and `BFDProfile`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::SecretReference;
use serde::{Deserialize, Serialize};

use super::super::listing::{Kind, Listings};
use super::super::{Selector, quote};
use super::Spec;

/// `TCP_MD5SIG_MAXKEYLEN` (include/uapi/linux/tcp.h).
const MAX_PASSWORD_BYTES: usize = 80;

const DEFAULT_HOLD_SECONDS: u16 = 90;
const MIN_HOLD_SECONDS: u16 = 3;

const DEFAULT_BFD_INTERVAL_MS: u32 = 300;
const DEFAULT_BFD_MULTIPLIER: u8 = 3;

/// The receive and transmit intervals in milliseconds, and the multiplier.
pub(in super::super) type BfdTimers = (u32, u32, u8);

#[derive(Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct BgpPeer {
    pub local_as: u32,
    /// `None` accepts any but `local_as`.
    pub remote_as: Option<u32>,
    /// `None` for the unnumbered neighbour on `interface`.
    pub address: Option<IpAddr>,
    pub interface: String,
    pub port: u16,
    pub source_address: Option<IpAddr>,
    pub router_id: Option<Ipv4Addr>,
    pub hold_seconds: u16,
    /// Zero is a third of the hold time.
    pub keepalive_seconds: u16,
    pub nodes: Selector,
    pub password: Vec<u8>,
    pub bfd: Option<BfdTimers>,
    pub multihop: bool,
    pub graceful_restart: bool,
    /// Routes of both IP versions are sent, instead of only the session's.
    pub dual_stack: bool,
    /// No node connects to it.
    pub is_disabled: bool,
}

/// Omits the password.
impl fmt::Debug for BgpPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BgpPeer").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Translates a `BGPPeer`, and removes each field that it reads from `spec`. `profiles` has the valid BFD profiles by
/// name.
pub(in super::super) fn peer(
    spec: &mut Spec,
    listings: &Listings,
    profiles: &BTreeMap<&str, BfdTimers>,
) -> Result<BgpPeer> {
    let (local_as, remote_as) = take_as_numbers(spec)?;
    let (hold_seconds, keepalive_seconds) = take_timers(spec)?;

    // Remove the fields that kube-vip cannot apply from `spec` first, so that they read as unset below. `take_multihop`
    // removes `bfdProfile` from a multihop peer.
    let multihop = take_multihop(spec)?;
    remove_unsupported(spec, listings)?;

    let peer = BgpPeer {
        local_as,
        remote_as,
        address: spec.take("peerAddress")?,
        interface: spec.take("interface")?,
        port: take_port(spec)?,
        source_address: spec.take("sourceAddress")?,
        router_id: spec.take("routerID")?,
        hold_seconds,
        keepalive_seconds,
        nodes: spec.take_selector("nodeSelectors")?,
        password: take_password(spec, listings)?,
        bfd: take_bfd_timers(spec, profiles)?,
        multihop,
        graceful_restart: spec.take("enableGracefulRestart")?,
        dual_stack: spec.take("dualStackAddressFamily")?,
        // A peer in a VRF is disabled. The warning advises to use the default VRF instead.
        is_disabled: spec
            .take_unsupported("vrf", "no node connects to this peer; peer in the default VRF"),
    };

    let has_interface = !peer.interface.is_empty();
    ensure!(
        peer.address.is_some() != has_interface,
        "exactly one of peerAddress and interface must be set"
    );
    Ok(peer)
}

/// Takes `ebgpMultiHop`, and reports and removes the BFD profile of a multihop session.
fn take_multihop(spec: &mut Spec) -> Result<bool> {
    let multihop = spec.take("ebgpMultiHop")?;
    if multihop {
        let effect = "only the hold timer watches this multihop session; lower holdTime, and remove the field";
        spec.take_unsupported("bfdProfile", effect);
    }
    Ok(multihop)
}

/// Removes the fields of a `BGPPeer` that kube-vip does not apply. These are `connectTime`, and `enableGracefulRestart`
/// if any `L2Advertisement` exists. Each of the two adds a warning.
fn remove_unsupported(spec: &mut Spec, listings: &Listings) -> Result<()> {
    if listings.has_any(Kind::L2Advertisement) {
        // With graceful restart, a router would keep the route of an address that has moved to another node.
        let effect =
            "a restarting agent withdraws its routes; remove the field, or all L2Advertisements";
        spec.take_unsupported("enableGracefulRestart", effect);
    }

    spec.take_unsupported(
        "connectTime",
        "connections are retried after 0.25 to 10 s; remove the field",
    );
    // `disableMP` is accepted and ignored, as in MetalLB.
    spec.take::<bool>("disableMP")?;
    Ok(())
}

fn take_port(spec: &mut Spec) -> Result<u16> {
    let port = spec.take("peerPort")?;
    Ok(if port == 0 { kube_vip_bgp::PORT } else { port })
}

/// Takes the field `bfdProfile`, and looks up that profile's timers; `None` if the peer uses no
/// BFD.
fn take_bfd_timers(
    spec: &mut Spec,
    profiles: &BTreeMap<&str, BfdTimers>,
) -> Result<Option<BfdTimers>> {
    let Some(name) = spec.take::<Option<String>>("bfdProfile")? else { return Ok(None) };
    match profiles.get(name.as_str()) {
        Some(timers) => Ok(Some(*timers)),
        None => bail!("bfdProfile: there is no valid BFDProfile {}", quote(&name)),
    }
}

/// Takes the local and the remote AS number. The remote one is `None` for any external AS.
fn take_as_numbers(spec: &mut Spec) -> Result<(u32, Option<u32>)> {
    let local_asn = spec.take_nonzero("localASN")?;
    let my_asn = spec.take_nonzero("myASN")?;
    let local = local_asn.or(my_asn).context("myASN is missing")?;

    let remote = spec.take_nonzero("peerASN")?;
    let dynamic: String = spec.take("dynamicASN")?;
    match (remote, dynamic.as_str()) {
        (Some(remote), "") => Ok((local, Some(remote))),
        (None, "external") => Ok((local, None)),
        (None, "internal") => Ok((local, Some(local))),
        _ => bail!("exactly one of peerASN and dynamicASN (internal or external) must be set"),
    }
}

/// Takes the hold and keepalive times in seconds. An unset hold time is three times the keepalive time, or the default
/// if both are unset. A returned keepalive of zero stands for a third of the hold time.
fn take_timers(spec: &mut Spec) -> Result<(u16, u16)> {
    let hold = take_seconds(spec, "holdTime")?;
    let keepalive = take_seconds(spec, "keepaliveTime")?;

    // Before 0.14, MetalLB stored an unset timer as zero.
    match (hold, keepalive) {
        (0, 0) => Ok((DEFAULT_HOLD_SECONDS, 0)),
        (0, keepalive) => Ok((keepalive.saturating_mul(3), keepalive)),
        (hold, keepalive) if hold >= keepalive.max(MIN_HOLD_SECONDS) => Ok((hold, keepalive)),
        _ => bail!("holdTime must be at least 3 s (RFC 4271 §4.2), and at least keepaliveTime"),
    }
}

/// Takes a duration. It is zero if unset.
fn take_seconds(spec: &mut Spec, field: &str) -> Result<u16> {
    let Some(duration) = spec.take::<Option<kube::core::Duration>>(field)? else { return Ok(0) };
    match u16::try_from(std::time::Duration::from(duration).as_secs()) {
        Ok(seconds) if !duration.is_negative() => Ok(seconds),
        _ => bail!("{field} must be from 0 to 65535 s"),
    }
}

/// Takes the peer's TCP MD5 password, from the field `password` or the Secret in `passwordSecret`.
/// Empty if neither is set.
fn take_password(spec: &mut Spec, listings: &Listings) -> Result<Vec<u8>> {
    let inline: String = spec.take("password")?;
    let secret =
        spec.take::<SecretReference>("passwordSecret")?.name.filter(|name| !name.is_empty());
    let password = match secret {
        None => inline.into_bytes(),
        Some(_) if !inline.is_empty() => bail!("both password and passwordSecret are set"),
        Some(name) => secret_password(listings, &name).with_context(|| {
            format!(
                "passwordSecret: found no basic-auth Secret {} with the key password",
                quote(&name)
            )
        })?,
    };

    ensure!(
        password.len() <= MAX_PASSWORD_BYTES,
        "the password is longer than {MAX_PASSWORD_BYTES} bytes"
    );
    Ok(password)
}

fn secret_password(listings: &Listings, name: &str) -> Option<Vec<u8>> {
    let secret = listings.get(Kind::Secret, name)?;
    let ByteString(password) = ByteString::deserialize(&secret.content["password"]).ok()?;
    Some(password)
}

/// Translates a `BFDProfile` to its receive interval, transmit interval and multiplier.
pub(in super::super) fn bfd_profile(spec: &mut Spec) -> Result<BfdTimers> {
    spec.take_unsupported("echoMode", "only control packets detect failures; remove the field");
    spec.take_unsupported("passiveMode", "nodes start BFD sessions too; remove the field");

    // These fields are ignored silently: they apply only to echo mode and to multihop sessions, which have their own
    // warnings.
    spec.take::<u32>("echoInterval")?;
    spec.take::<u32>("minimumTtl")?;

    let receive = take_bfd_interval(spec, "receiveInterval");
    let transmit = take_bfd_interval(spec, "transmitInterval");
    let multiplier = spec.take::<Option<u8>>("detectMultiplier")?.unwrap_or(DEFAULT_BFD_MULTIPLIER);
    ensure!(multiplier >= 2, "detectMultiplier must be from 2 to 255");
    Ok((receive?, transmit?, multiplier))
}

/// Takes a BFD interval in milliseconds, with MetalLB's default and limits.
fn take_bfd_interval(spec: &mut Spec, field: &str) -> Result<u32> {
    let interval = spec.take::<Option<u32>>(field)?.unwrap_or(DEFAULT_BFD_INTERVAL_MS);
    ensure!((10..=60_000).contains(&interval), "{field} must be from 10 to 60000 ms");
    Ok(interval)
}
