//! The definitions of address pools, and their parsers.

mod named;
pub mod native;
mod pool;
mod selector;

use std::collections::BTreeMap;

pub use self::named::{Advertisement, Communities, Method, NamedPool, conflict};
pub use self::pool::{Family, Pool};
pub use self::selector::{Labels, Selector};

/// The resources of `metallb.io` that agents read.
pub const METALLB_RESOURCES: [&str; 6] = [
    "ipaddresspools",
    "l2advertisements",
    "bgpadvertisements",
    "bgppeers",
    "bfdprofiles",
    "communities",
];

/// Validates the ConfigMap's named pools. The error starts with a pool's name.
pub fn check_pools(texts: &BTreeMap<String, String>) -> Result<(), String> {
    let mut pools = Vec::new();
    for (name, text) in texts {
        let pool = native::parse(name, text).map_err(|error| format!("{name}: {error}"))?;
        pools.push((name.as_str(), pool));
    }

    // No two pools may have colliding names or addresses.
    let no_existing_pools = BTreeMap::new();
    if let Some((index, error)) = conflict(&no_existing_pools, &pools) {
        let (name, _) = &pools[index];
        return Err(format!("{name}: {error}"));
    }
    Ok(())
}

/// Quotes the beginning of a user's text.
pub fn quote(text: &str) -> String {
    format!("{:?}", &text[..text.floor_char_boundary(60)])
}
