//! Parses kube-keepalived-vip's ConfigMap: `ADDRESS: [NAMESPACE/SERVICE[:METHOD]]`.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::bail;
use kube_vip_kubernetes::services::Name;

use crate::config::unfit_as_vip;
use crate::text::quote;

pub(crate) const PROXY_REMEDY: &str = "kube-vip preserves client addresses without the PROXY protocol; disable it in the backends too";

/// Parses `NAMESPACE/NAME`.
pub(crate) fn name(text: &str) -> anyhow::Result<Name> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
            Ok(Name { namespace: namespace.into(), name: name.into() })
        }
        _ => bail!("{} is invalid: expected NAMESPACE/NAME", quote(text)),
    }
}

/// Parses one entry of kube-keepalived-vip's ConfigMap, which has the form `ADDRESS: [NAMESPACE/SERVICE[:METHOD]]`.
/// Returns the VIP and its Service, if it has one. The forwarding method is only validated.
pub(super) fn parse(key: &str, value: &str) -> anyhow::Result<(IpAddr, Option<Name>)> {
    let vip = match key.parse() {
        Ok(vip) if is_unicast(vip) => vip,
        _ => bail!("expected a unicast IP address as the key"),
    };

    let (service, method) = value.split_once(':').unwrap_or((value, ""));
    match method.trim().to_uppercase().as_str() {
        "" if value.trim().is_empty() => Ok((vip, None)),
        "" | "NAT" | "DR" => Ok((vip, Some(name(service.trim())?))),
        "PROXY" => bail!(":PROXY is not supported: {PROXY_REMEDY}"),
        _ => bail!("invalid method {}: expected NAT or DR", quote(method)),
    }
}

fn is_unicast(address: IpAddr) -> bool {
    unfit_as_vip(address).is_none() && !address.is_unspecified() && address != Ipv4Addr::BROADCAST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_values_are_a_service_name_or_empty() {
        let service =
            |value| parse("10.0.0.1", value).map(|(_, name)| name.map(|it| it.to_string()));
        for value in ["a/b", "a/b:NAT", " a/b:dr\r\n", "a/b:"] {
            assert_eq!(service(value).unwrap(), Some("a/b".to_owned()), "{value:?}");
        }
        assert_eq!(service(" ").unwrap(), None);
        ["b", "a/", "a/b/c", "a/b:80", "a/b:PROXY", ":NAT"]
            .iter()
            .for_each(|it| assert!(service(it).is_err(), "{it}"));
        ["web", "0.0.0.0", "127.0.0.1", "224.0.0.1"]
            .iter()
            .for_each(|it| assert!(parse(it, "").is_err(), "{it}"));
    }
}
