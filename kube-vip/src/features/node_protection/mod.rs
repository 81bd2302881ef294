//! `svc_protect_node`: closes the node's own ports at the addresses of Services.
//!
//! An address is assigned to its owner, where every wildcard socket would answer at it. The filter runs last in the
//! input hook, so it never sees what the eBPF programs, a service proxy or a host port have translated.

mod rules;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::task::block_in_place;

use crate::config::{Config, ServicePorts};
use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::interface::{Applied, Cleanup, Feature, Registration, Startup, register};
use crate::linux::netfilter::{Batch, Family, Filter, NetfilterError, Table, expiry};
use crate::sources::links::Links;
use crate::status::{Code, Condition, HOST};

pub(super) const REGISTRATION: Registration = register::<NodeProtection>("protection");

/// The rules outlast the addresses of a dead agent, and then leave them to any other use.
const LIFETIME: Duration = Duration::from_mins(15);
/// Each transaction makes the agent read the firewall again, so these are rare.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);

pub(super) struct NodeProtection {
    table_name: String,
    filter: Option<Filter>,
    written: Option<Written>,
    /// Services work without the rules, so this does not make the agent unready.
    error: Option<NetfilterError>,
}

struct Written {
    config: Arc<Config>,
    refreshed: Instant,
}

impl Driver for NodeProtection {
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        if self.error.is_none() || transition.is_audit {
            self.error =
                block_in_place(|| self.apply(transition.config, &transition.view.ports)).err();
        }
        done()
    }

    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        outcome.fail(remove(&self.table_name).err());
        done()
    }
}

impl Feature for NodeProtection {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let table_name = table_name(&startup.config.instance);
        let services = startup.cluster.and_then(|cluster| cluster.manager.services.as_ref());
        if services.is_some_and(|services| services.protects_node) {
            return Ok(Some(Self { table_name, filter: None, written: None, error: None }));
        }

        // The previous agent may have had the setting. If this fails, its rules expire.
        if services.is_some() {
            let _ = remove(&table_name);
        }
        Ok(None)
    }

    fn warnings(&self, _: &Applied<'_>) -> Vec<Condition> {
        let Some(error) = &self.error else { return Vec::new() };
        vec![
            Code::ServiceSecurityOff
                .about(HOST, format!("failed to enforce svc_protect_node: {error}")),
        ]
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some((
            "protection of the node's ports",
            Box::pin(async { Ok(remove(&table_name(instance))?) }),
        ))
    }
}

impl NodeProtection {
    /// Brings the tables in line with `config`. Recreates them if another program has removed one, or a write failed.
    fn apply(&mut self, config: &Arc<Config>, ports: &ServicePorts) -> Result<(), NetfilterError> {
        let written = self.written.take();
        let filter = self.filter.take().map_or_else(Filter::open, Ok)?;
        let all_tables = tables(&self.table_name);
        // A host without IPv6 Services may lack nftables for IPv6.
        let tables = if config.limits.ipv6 { &all_tables[..] } else { &all_tables[..1] };
        let has_rules =
            |table: &Table<'_>| filter.identity(*table).is_some_and(|table| table.rule_count > 0);
        let written = written.filter(|_| tables.iter().all(has_rules));
        let refreshed = written
            .as_ref()
            .map(|written| written.refreshed)
            .filter(|time| time.elapsed() < REFRESH_INTERVAL);

        let mut batch = Batch::new();
        for table in tables {
            if written.is_none() {
                rules::recreate(&mut batch, *table);
            }
            rules::update(
                &mut batch,
                *table,
                written.as_ref().map(|written| &*written.config),
                config,
                ports,
            );
            if refreshed.is_none() {
                expiry::refresh(&mut batch, *table, Some(LIFETIME));
            }
        }
        if !batch.is_empty() {
            filter.change(batch)?;
        }

        let refreshed = refreshed.unwrap_or_else(Instant::now);
        self.written = Some(Written { config: Arc::clone(config), refreshed });
        self.filter = Some(filter);
        Ok(())
    }
}

fn table_name(instance: &str) -> String {
    format!("kube-vip-{instance}.protection")
}

fn tables(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// Returns whether there were any tables.
fn remove(name: &str) -> Result<bool, NetfilterError> {
    let Some(filter) = Filter::open_if_supported()? else { return Ok(false) };
    filter.delete_existing_tables(tables(name))
}
