//! Converts an instance's tracked scripts and interfaces, and its notify scripts.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{definition, seconds};
use crate::file::import::draft::Map;
use crate::file::import::statement::Statement;

const NOTIFY_KEYS: [(&str, &str); 5] = [
    ("notify", "notify"),
    ("notify_master", "notifyMaster"),
    ("notify_backup", "notifyBackup"),
    ("notify_fault", "notifyFault"),
    ("notify_stop", "notifyStop"),
];

/// A script is copied into every group that tracks it.
const MAX_COMMAND_BYTES: usize = 4096;

pub(super) fn add_to(
    group: Map,
    instance: &Statement,
    file: &[Statement],
    replaces_haproxy: bool,
) -> Result<Map> {
    let mut track = Vec::new();
    for entry in instance.entries("track_interface") {
        track.push(
            Map::of(entry).text("interface", Some(entry.word(0)?)).number("weight", weight(entry)?),
        );
    }
    for entry in instance.entries("track_script") {
        track.extend(tracker(entry, definition(file, "vrrp_script", entry, 0)?, replaces_haproxy)?);
    }
    NOTIFY_KEYS.iter().try_fold(
        group.list("track", track.into_iter().map(Map::node)),
        |group, (keyword, key)| {
            Ok(group.text(key, instance.child(keyword).map(command).transpose()?))
        },
    )
}

fn tracker(
    entry: &Statement,
    definition: &Statement,
    replaces_haproxy: bool,
) -> Result<Option<Map>> {
    let script = definition.child("script").ok_or_else(|| definition.error("missing `script`"))?;
    if replaces_haproxy && script.word(1)?.to_lowercase().contains("haproxy") {
        [entry, definition]
            .iter()
            .for_each(|it| it.skip("it checks HAProxy, which kube-vip replaces"));
        return Ok(None);
    }
    if replaces_haproxy {
        script.note("remove this check if it needs HAProxy, or its port on localhost");
    }
    definition.child("user root");
    let map = Map::of(script).text("name", Some(entry.word(0)?));
    let period = seconds(definition, "interval")?.unwrap_or(Duration::from_secs(1));
    let timeout = seconds(definition, "timeout")?;
    let (map, timeout) = match bash_connect(script.word(1)?) {
        Some((address, port)) => (
            map.text("address", Some(address)).number("port", Some(port)),
            timeout.map(|it| it.min(period)),
        ),
        None => (map.text("command", Some(command(script)?)), timeout),
    };
    let default_weight = definition.child("weight").map(weight).transpose()?.flatten();
    let map = map
        .duration("period", Some(period))
        .duration("timeout", timeout)
        .number("fall", definition.value::<u32>("fall")?.or(Some(1)))
        .number("rise", definition.value::<u32>("rise")?.or(Some(1)))
        .number("weight", weight(entry)?.or(default_weight));
    Ok(Some(map))
}

/// Recognises Bash's `</dev/tcp/ADDRESS/PORT`.
fn bash_connect(script: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = script.strip_prefix("</dev/tcp/")?.split_once('/')?;
    Some((address.parse().ok()?, port.parse().ok()?))
}

fn weight(statement: &Statement) -> Result<Option<i16>> {
    ensure!(
        statement.option(1, "reverse").is_none(),
        statement.error("`reverse` is not supported; invert the check")
    );
    statement.option(0, "weight").map(|index| statement.parse(index)).transpose()
}

fn command(statement: &Statement) -> Result<String> {
    let text = statement.word(1)?;
    ensure!(
        text.len() <= MAX_COMMAND_BYTES,
        statement.error(format!("longer than {MAX_COMMAND_BYTES} bytes"))
    );
    if statement.peek(0) != "script" && statement.word(2).is_ok_and(|user| user != "root") {
        statement.note("runs as root instead; check that this is safe");
    }
    // keepalived 1 ran scripts in a shell.
    if text.contains(['|', ';', '<', '>', '`']) || text.contains("&&") {
        statement.note("has shell syntax, so it runs in sh");
        return Ok(shell_words::join(["sh", "-c", text]));
    }
    Ok(text.to_owned())
}
