//! Checks `mirror_dest_interface` against this host's interfaces.

use std::collections::BTreeMap;

use crate::config::{Config, Mirror};
use crate::sources::preflight::{missing_interface, primary_name};
use crate::view::Link;

/// Why traffic cannot be mirrored as configured.
pub fn mirror_error(config: &Config, links: &BTreeMap<String, Link>) -> Option<String> {
    let Mirror { source, target } = config.mirror.as_ref()?;
    let find = |name| links.get(name).or_else(|| links.get(primary_name(name, links)?));
    let cause = match (find(source), find(target)) {
        (None, _) => missing_interface(source, links),
        (_, None) => missing_interface(target, links),
        (Some(from), Some(to))
            if [Some(to.index), to.parent].contains(&Some(from.index))
                || from.controller == Some(to.index) =>
        {
            format!(
                "copies sent to {target} would pass {source} again; choose a separate interface"
            )
        }
        _ => return None,
    };
    Some(format!("mirror_dest_interface: {cause}"))
}
