//! Finds the nftables modules that this kernel lacks. It reports each of them only as "no such file".

use super::{Batch, ConntrackKey, Expression, Family, Filter, Hook, Register, RejectWith, Table};

const CHAIN: &str = "probe";

/// The registers from which the tested expressions read their operands.
const ADDRESS_REGISTER: Register = Register::One;
const PORT_REGISTER: Register = Register::Word(4);

impl Filter {
    /// Returns the names of the kernel modules that load balancing with nftables NAT needs, but that this kernel lacks.
    ///
    /// Each module is tested by trying out a chain or an expression that needs it.
    pub(crate) fn missing_nat_modules(&self) -> Vec<&'static str> {
        // The operands are arbitrary, because no packet ever meets these expressions.
        let dnat = Expression::Dnat { v4: true, address: ADDRESS_REGISTER, port: PORT_REGISTER };
        let hash = Expression::Hash { from: ADDRESS_REGISTER, length: 4, seed: 1, slots: 2 };
        let load_conntrack = Expression::Track(ConntrackKey::State, ADDRESS_REGISTER);

        // Each row has a module, and either the hook of a chain or an expression that needs it.
        let probes = [
            ("nft_chain_nat", Some(Hook::DnatPrerouting), None),
            ("nft_nat", None, Some(dnat)),
            ("nft_masq", None, Some(Expression::Masquerade)),
            ("nft_ct", None, Some(load_conntrack)),
            ("nft_hash", None, Some(hash)),
            ("nft_counter", None, Some(Expression::Count)),
            ("nft_reject_ipv4", None, Some(Expression::Reject(RejectWith::Reset))),
        ];

        let mut missing = Vec::new();
        for (module, hook, expression) in probes {
            if self.lacks_module_for(Family::Ipv4, hook, expression) {
                missing.push(module);
            }
        }
        missing
    }

    /// Whether `nft_dup_ipv4` or `nft_dup_ipv6` is missing, as on Talos.
    pub(crate) fn lacks_dup(&self, family: Family) -> bool {
        self.lacks_module_for(family, None, Some(Expression::Duplicate(ADDRESS_REGISTER)))
    }

    /// Whether the kernel lacks the module for a chain with `hook`, or for a rule with `expression`.
    ///
    /// Tries them in a table that the same transaction deletes. The kernel reports a missing module as `ENOENT`.
    fn lacks_module_for(
        &self,
        family: Family,
        hook: Option<Hook<'_>>,
        expression: Option<Expression<'_>>,
    ) -> bool {
        let table = Table { family, name: "kube-vip.probe" };
        // The kernel may reject a rule that reads a register before writing it. So first put zeros into those that the
        // tested expressions read.
        let mut rule = vec![
            Expression::Put(ADDRESS_REGISTER, &[0; 16]),
            Expression::Put(PORT_REGISTER, &[0; 4]),
        ];
        rule.extend(expression);

        let mut batch = Batch::new();
        let is_owned = false;
        batch.add_table(table, is_owned);
        batch.add_chain(table, CHAIN, hook);
        batch.add_rule(table, CHAIN, &rule);
        batch.delete_table(table);
        self.change(batch).is_err_and(|error| error.errno() == Some(libc::ENOENT))
    }
}
