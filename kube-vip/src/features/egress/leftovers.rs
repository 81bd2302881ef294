//! `egress_clean`: removes the egress rules of Go kube-vip from nftables and iptables-nft.

use crate::linux::netfilter::{Batch, Family, Filter, NetfilterError, Table};

/// The start of the comment on its iptables rules.
const COMMENT: &[u8] = b"a3ViZS12aXAK=kube-vip";

/// Returns the number of rules removed.
pub(super) fn remove(instance: &str) -> Result<usize, NetfilterError> {
    let (filter, mut batch, mut count) = (Filter::open()?, Batch::new(), 0);
    for listed in filter.tables()? {
        let (family, suffix) = match listed.family {
            "ip" => (Family::Ipv4, "v4"),
            "ip6" => (Family::Ipv6, "v6"),
            _ => continue,
        };
        let table = Table { family, name: &listed.name };
        let is_native = [format!("kube_vip_{suffix}"), format!("kube_vip_{instance}_{suffix}")]
            .contains(&listed.name);
        if !is_native && !["nat", "mangle"].contains(&table.name) {
            continue;
        }
        filter.rules(&listed, |rule| {
            if is_native && rule.chain.starts_with("kube_vip_snat_")
                || rule.expressions.windows(COMMENT.len()).any(|it| it == COMMENT)
            {
                batch.delete_rule(table, rule.chain, rule.handle);
                count += 1;
            }
        })?;
    }
    if count > 0 {
        filter.change(batch)?;
    }
    Ok(count)
}
