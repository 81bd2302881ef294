//! Address pools in the status.

use kube_vip_kubernetes::pools::PoolUsage;
use serde::{Deserialize, Serialize};

use crate::status::Report;
use crate::status::columns::{Cell, Style, Table};
use crate::status::condition::Condition;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct PoolsStatus {
    pub(super) usage: Vec<PoolUsage>,
    /// Objects that are invalid, unreadable or not fully applied.
    pub(super) problems: Vec<Condition>,
}

impl Report for PoolsStatus {
    const FIELD: &str = "pools";
}

pub(super) fn render(out: &mut String, pools: &[PoolUsage], style: Style) {
    let mut table = Table::new(&["POOL", "SOURCE", "FAMILY", "ASSIGNS", "USED", "FREE"]);
    for pool in pools {
        let free = match u32::try_from(pool.size.saturating_sub(pool.used)) {
            Ok(count) => count.to_string(),
            Err(_) => "billions".to_owned(),
        };
        table.row([
            Cell::plain(&pool.name),
            Cell::plain(&pool.source),
            Cell::plain(&pool.family),
            Cell::plain(if pool.auto_assign { "automatically" } else { "on request" }),
            Cell::right(&pool.used),
            Cell::right(&free),
        ]);
    }
    table.print(out, style);
}
