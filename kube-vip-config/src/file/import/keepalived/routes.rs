//! Converts an entry of `virtual_routes`, which has the syntax of ip-route(8).

use std::net::IpAddr;

use anyhow::Result;

use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;
use crate::text::yaml::Node;

/// Converts an entry of keepalived's `virtual_routes` to a route that is installed on the host that holds `vip`.
/// Returns `None`, with a warning, if it uses a keyword that kube-vip lacks.
pub(super) fn convert(entry: &Statement, vip: IpAddr) -> Result<Option<Node>> {
    entry.mark_imported();

    let mut route = Map::for_statement(entry);
    let mut has_destination = false;
    let mut words = entry.words.iter().map(String::as_str).peekable();
    while let Some(word) = words.next() {
        let precedes_number = words.peek().is_some_and(|next| next.parse::<u32>().is_ok());
        match word {
            // `to` is optional before the destination, and `no_track` has no counterpart.
            "to" | "no_track" => {}
            "scope" | "proto" | "protocol" => {
                // These are ignored, with their values.
                words.next();
            }
            "via" | "gw" => route = route.text("via", words.next()),
            "dev" | "oif" => route = route.text("interface", words.next()),
            "src" => route = route.text("source", words.next()),
            "metric" | "table" if precedes_number => route = route.text(word, words.next()),
            _ if !has_destination && is_destination(word) => {
                route = route.text("to", Some(word));
                has_destination = true;
            }
            _ => {
                // The route has a part that kube-vip lacks. The user can add such a route in a `notifyMaster` script.
                entry.omit(Level::Breaking, "a route can have only one gateway, a device, a source, a metric and a table's number; add it in `notifyMaster`");
                return Ok(None);
            }
        }
    }
    Ok(Some(route.text("vip", Some(vip)).into_node()))
}

/// Whether a word is `default`, or an address with or without a prefix length.
fn is_destination(word: &str) -> bool {
    let (address, _prefix_length) = word.split_once('/').unwrap_or((word, ""));
    word == "default" || address.parse::<IpAddr>().is_ok()
}
