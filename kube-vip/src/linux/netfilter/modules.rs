//! Finds the nftables modules that this kernel lacks. It reports each of them only as "no such file".

use super::Register::{One, Word};
use super::{Batch, ConntrackKey, Expression, Family, Filter, Hook, RejectWith, Table};

const CHAIN: &str = "probe";

impl Filter {
    /// Returns the names of the kernel modules that load balancing with nftables NAT needs, but that this kernel lacks.
    ///
    /// Each module is tested by trying out a chain or an expression that needs it.
    pub(crate) fn missing_nat_modules(&self) -> Vec<&'static str> {
        let translate = Expression::Translate { v4: true, address: One, port: Word(4) };
        let hash = Expression::Hash { from: One, length: 4, seed: 1, slots: 2 };
        let probes = [
            ("nft_chain_nat", Some(Hook::TranslateArriving), None),
            ("nft_nat", None, Some(translate)),
            ("nft_masq", None, Some(Expression::Masquerade)),
            ("nft_ct", None, Some(Expression::Track(ConntrackKey::State, One))),
            ("nft_hash", None, Some(hash)),
            ("nft_counter", None, Some(Expression::Count)),
            ("nft_reject_ipv4", None, Some(Expression::Refuse(RejectWith::Reset))),
        ];

        let mut missing = Vec::new();
        for (module, hook, expression) in probes {
            if self.lacks(Family::Ipv4, hook, expression) {
                missing.push(module);
            }
        }
        missing
    }

    /// Whether `nft_dup_ipv4` or `nft_dup_ipv6` is missing, as on Talos.
    pub(crate) fn lacks_dup(&self, family: Family) -> bool {
        self.lacks(family, None, Some(Expression::Duplicate(One)))
    }

    /// Whether the kernel lacks the module for a chain with `hook`, or for a rule with `expression`.
    ///
    /// Tries them in a table that the same transaction deletes.
    fn lacks(
        &self,
        family: Family,
        hook: Option<Hook<'_>>,
        expression: Option<Expression<'_>>,
    ) -> bool {
        let table = Table { family, name: "kube-vip.probe" };
        // The kernel may reject a rule that reads a register before writing it. So first fill those that the tested
        // expressions read: an address in `One`, and a port in `Word(4)`.
        let mut rule = vec![Expression::Put(One, &[0; 16]), Expression::Put(Word(4), &[0; 4])];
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
