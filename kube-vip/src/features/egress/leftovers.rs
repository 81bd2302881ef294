//! `egress_clean`: removes the egress rules of Go kube-vip from nftables and iptables-nft.

use crate::linux::netfilter::{Batch, Family, Filter, NetfilterError, Table};

/// The start of the comment on its iptables rules.
const COMMENT: &[u8] = b"a3ViZS12aXAK=kube-vip";

/// Deletes the egress rules that the Go version of kube-vip has left, and returns their number.
///
/// They are in its own nftables tables, or in the `nat` and `mangle` tables of iptables-nft. A rule is recognised by
/// its chain's name or by its comment.
pub(super) fn remove(instance: &str) -> Result<usize, NetfilterError> {
    let filter = Filter::open()?;
    let mut batch = Batch::new();
    let mut count = 0;

    for listed in filter.tables()? {
        let (family, suffix) = match listed.family {
            "ip" => (Family::Ipv4, "v4"),
            "ip6" => (Family::Ipv6, "v6"),
            _ => continue,
        };
        let table = Table { family, name: &listed.name };
        let is_go_table = listed.name == format!("kube_vip_{suffix}")
            || listed.name == format!("kube_vip_{instance}_{suffix}");
        if !is_go_table && !["nat", "mangle"].contains(&table.name) {
            continue;
        }

        filter.rules(&listed, |rule| {
            let is_in_snat_chain = is_go_table && rule.chain.starts_with("kube_vip_snat_");
            if is_in_snat_chain || has_go_kube_vip_comment(rule.expressions) {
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

fn has_go_kube_vip_comment(expressions: &[u8]) -> bool {
    expressions.windows(COMMENT.len()).any(|window| window == COMMENT)
}
