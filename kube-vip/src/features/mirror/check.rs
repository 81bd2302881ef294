//! Checks `mirror_dest_interface` against this host's interfaces.

use std::collections::BTreeMap;

use crate::config::{Config, Mirror};
use crate::sources::preflight::{missing_interface, primary_name};
use crate::view::Link;

/// Why traffic cannot be mirrored as configured: an interface is missing, or the copies would loop. Returns `None` if
/// it can, or if no mirror is configured.
pub(crate) fn mirror_error(config: &Config, links: &BTreeMap<String, Link>) -> Option<String> {
    let Mirror { source, target } = config.mirror.as_ref()?;
    let cause = match (find_link(source, links), find_link(target, links)) {
        (None, _) => missing_interface(source, links),
        (_, None) => missing_interface(target, links),
        (Some(source_link), Some(target_link)) if would_loop(source_link, target_link) => {
            format!(
                "copies sent to {target} would pass {source} again; choose a separate interface"
            )
        }
        _ => return None,
    };
    Some(format!("mirror_dest_interface: {cause}"))
}

fn find_link<'a>(name: &str, links: &'a BTreeMap<String, Link>) -> Option<&'a Link> {
    links.get(name).or_else(|| links.get(primary_name(name, links)?))
}

/// Whether a copy sent on `target` would pass `source` again, and be copied for ever: they are the same interface, the
/// target is stacked on the source, or the source is one of the target's ports.
fn would_loop(source: &Link, target: &Link) -> bool {
    target.index == source.index
        || target.parent == Some(source.index)
        || source.controller == Some(target.index)
}
