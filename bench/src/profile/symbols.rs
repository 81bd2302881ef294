//! Resolves the guest kernel's symbols, including eBPF programs.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

/// A function's name; that of a BPF function without `bpf_prog_TAG_`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Symbol {
    pub(super) name: String,
    pub(super) is_bpf: bool,
}

/// By start address.
#[derive(Debug, Default)]
pub(super) struct Symbols(BTreeMap<u64, Symbol>);

impl Symbols {
    /// From the text of `/proc/kallsyms`.
    pub(super) fn parse(text: &str) -> Self {
        let read = |line: &str| {
            let mut words = line.split_whitespace();
            let (address, _kind, name) = (words.next()?, words.next()?, words.next()?);
            let is_bpf = words.next() == Some("[bpf]");
            let short = name.splitn(4, '_').nth(3).filter(|_| is_bpf);
            let symbol = Symbol { name: short.unwrap_or(name).to_owned(), is_bpf };
            Some((u64::from_str_radix(address, 16).ok()?, symbol))
        };
        Self(text.lines().filter_map(read).collect())
    }

    /// The start of a BPF program.
    pub(super) fn program(&self, name: &str) -> Option<u64> {
        self.0.iter().find(|(_, it)| it.is_bpf && it.name == name).map(|(address, _)| *address)
    }

    /// The function that contains `address`.
    pub(super) fn at(&self, address: u64) -> Result<&Symbol> {
        let found = self.0.range(..=address).next_back().map(|(_, symbol)| symbol);
        found.with_context(|| format!("no function has the address {address:#x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::Symbols;

    #[test]
    fn programs_are_named_without_their_tags() {
        let symbols = Symbols::parse(
            "ffffffff81000100 T bpf_prog_get_curr_or_next\n\
             ffffffffc0000040 t bpf_prog_6deef7357e7b4530_kube_vip_xdp\t[bpf]\n",
        );
        assert_eq!(symbols.program("kube_vip_xdp"), Some(0xffff_ffff_c000_0040));
        assert_eq!(symbols.at(0xffff_ffff_8100_0123).unwrap().name, "bpf_prog_get_curr_or_next");
        assert!(symbols.at(0x1000).is_err());
    }
}
