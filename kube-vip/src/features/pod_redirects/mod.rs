//! Drops the kernel's [false redirects](pod_redirects) to Pods on a bridge.

use std::collections::BTreeSet;

use anyhow::Result;
use tokio::task::block_in_place;

use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::interface::{Applied, Cleanup, Feature, Registration, Startup, register};
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, Meta, NetfilterError, Register, Table,
    Verdict,
};
use crate::plan::features::pod_redirects;
use crate::sources::links::Links;
use crate::status::Status;

pub(super) const REGISTRATION: Registration = register::<PodRedirects>("redirects");

const CHAIN: &str = "output";
const ICMPV6: [u8; 1] = [58];
/// RFC 4861 §4.5.
const REDIRECT: [u8; 1] = [137];
const LOAD_ICMP_TYPE: Expression<'_> =
    Expression::Segment { offset: 0, length: 1, to: Register::One };

pub(super) struct PodRedirects {
    table_name: String,
    /// The bridges of the last attempt to write the table.
    bridges: BTreeSet<u32>,
    /// Services work without the table, so this does not make the agent unready.
    error: Option<NetfilterError>,
}

impl Driver for PodRedirects {
    /// Writes the nftables table that drops ICMPv6 redirects on the Pod bridges, if those have changed. The periodic
    /// comparison with the kernel (an audit) also restores a table that is missing or could not be written.
    ///
    /// `build` is the first phase of a reconciliation, and `transition` has its inputs. Nothing here is asynchronous,
    /// so it returns an empty future (`done`).
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        // The plan has no bridges once the last IPv6 Service is gone. The table is not removed then, because the
        // service proxy keeps handling that Service's connections a little longer.
        let bridges = pod_redirects::plan(transition.view);
        if bridges.is_empty() {
            return done();
        }

        let needs_repair = transition.is_audit && (self.error.is_some() || !self.has_table());
        if bridges != self.bridges || needs_repair {
            self.bridges = bridges;
            self.error = block_in_place(|| self.write_table()).err();
        }
        done()
    }

    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        outcome.fail(self.remove_table().err());
        done()
    }
}

impl Feature for PodRedirects {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(startup.cluster.is_some().then(|| Self::new(&startup.config.instance)))
    }

    fn report(&self, _: &Applied<'_>, status: &mut Status) {
        if let Some(error) = &self.error {
            status.notices.push(format!(
                "failed to filter ICMPv6 redirects to Pods: {error}; load nf_tables, or set \
                 net.ipv6.conf.eth0.accept_redirects=0 in the Pods"
            ));
        }
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some(("filter of redirects", Box::pin(async { Ok(Self::new(instance).remove_table()?) })))
    }
}

impl PodRedirects {
    fn new(instance: &str) -> Self {
        let table_name = format!("kube-vip-{instance}.redirects");
        Self { table_name, bridges: BTreeSet::new(), error: None }
    }

    fn table(&self) -> Table<'_> {
        Table { family: Family::Ipv6, name: &self.table_name }
    }

    /// Asks the kernel whether this feature's nftables table exists. False on a kernel without nftables.
    fn has_table(&self) -> bool {
        Filter::open().is_ok_and(|netfilter| netfilter.has(self.table()).unwrap_or(false))
    }

    /// Replaces the nftables table with one that drops the ICMPv6 redirects which this host sends on each Pod bridge.
    fn write_table(&self) -> Result<(), NetfilterError> {
        let table = self.table();
        let mut batch = Batch::new();
        if self.has_table() {
            batch.delete_table(table);
        }
        let is_owned_by_socket = false;
        batch.add_table(table, is_owned_by_socket);
        batch.add_chain(table, CHAIN, Some(Hook::Ipv6Output));

        for bridge in &self.bridges {
            let index = bridge.to_ne_bytes();
            let rule = [
                Expression::Load(Meta::OutputInterface, Register::One),
                Expression::Compare(Register::One, Comparison::Equal, &index),
                Expression::Load(Meta::Transport, Register::One),
                Expression::Compare(Register::One, Comparison::Equal, &ICMPV6),
                LOAD_ICMP_TYPE,
                Expression::Compare(Register::One, Comparison::Equal, &REDIRECT),
                Expression::Do(Verdict::Drop),
            ];
            batch.add_rule(table, CHAIN, &rule);
        }
        Filter::open()?.change(batch)
    }

    /// Deletes the nftables table, and returns whether it existed.
    fn remove_table(&self) -> Result<bool, NetfilterError> {
        if !self.has_table() {
            return Ok(false);
        }

        let mut batch = Batch::new();
        batch.delete_table(self.table());
        Filter::open()?.change(batch)?;
        Ok(true)
    }
}
