//! Converts what an instance and its sync group track, and their notify scripts.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;

use super::command::{Script, account};
use super::{Context, seconds, switch, take_definition};
use crate::file::import::draft::Draft;
use crate::file::import::haproxy::HaproxyOutcome;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

const NOTIFY_KEYS: [(&str, &str); 5] = [
    ("notify_master", "notifyMaster"),
    ("notify_backup", "notifyBackup"),
    ("notify_fault", "notifyFault"),
    ("notify_stop", "notifyStop"),
    ("notify", "notify"),
];

/// How often kube-vip looks for a tracked process.
const PROCESS_PERIOD_MS: u128 = 500;

/// The largest `fall` that a delay is converted to.
const MAX_FALL: u128 = 100;

const DEFAULT_PRIORITY: u8 = 100;

/// Priority 255 is reserved for the owner of the addresses (RFC 5798 §5.2.4).
const MAX_BACKUP_PRIORITY: i32 = 254;

/// A `vrrp_sync_group`.
struct SyncGroup<'a> {
    block: &'a Statement,
    members: Vec<String>,
}

impl<'a> SyncGroup<'a> {
    /// Finds the sync group that has `instance` as a member. Marks each group that it reads on the way as imported.
    fn find(file: &'a [Statement], instance: &str) -> Option<Self> {
        for block in file.iter().filter(|block| block.is("vrrp_sync_group")) {
            let has_name = block.take_word(1).is_ok();
            if !has_name {
                continue;
            }

            let group = Self::read(block);
            if group.members.iter().any(|member| member == instance) {
                return Some(group);
            }
        }
        None
    }

    /// Reads the names of the instances in a `vrrp_sync_group` block.
    fn read(block: &'a Statement) -> Self {
        let mut members = Vec::new();
        for entry in block.entries("group") {
            entry.mark_imported();
            members.extend_from_slice(&entry.words);
        }
        Self { block, members }
    }

    /// Whether the weights of its members' trackers apply. keepalived ignores them in a group of several instances,
    /// unless a directive enables them.
    fn uses_weights(&self) -> bool {
        let enables_weights =
            self.block.take_child("sync_group_tracking_weight|global_tracking").is_some();
        enables_weights || self.members.len() == 1
    }
}

/// Adds an instance's priority, sync group, trackers and notify scripts to its group.
pub(super) fn add_to(
    group: Map,
    instance: &Statement,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Map> {
    let sync_group = SyncGroup::find(context.file, instance.peek(1));
    let uses_weights = sync_group.as_ref().is_none_or(SyncGroup::uses_weights);

    let mut trackers =
        Trackers { context, entries: Vec::new(), omitted_weights: 0, has_haproxy: false };
    trackers.add(instance, uses_weights, draft)?;
    if let Some(sync_group) = &sync_group {
        // The sync group's own trackers always keep their weights.
        let uses_weights = true;
        trackers.add(sync_group.block, uses_weights, draft)?;
    }
    // While HAProxy serves the ports, the VIP must leave a host on which it has stopped.
    if matches!(context.haproxy, HaproxyOutcome::Kept(_)) && !trackers.has_haproxy {
        trackers
            .entries
            .push(Map::default().text("process", Some("haproxy")).number("fall", Some(3)));
    }

    // The weights of omitted checks raise the priority, but never to that of the address owner.
    let configured = i32::from(instance.value::<u8>("priority")?.unwrap_or(DEFAULT_PRIORITY));
    let max_priority = configured.max(MAX_BACKUP_PRIORITY);
    let priority = (configured + trackers.omitted_weights).min(max_priority);

    let group = group
        .number("priority", Some(priority))
        .text("syncGroup", sync_group.as_ref().map(|sync_group| sync_group.block.peek(1)))
        .list("track", trackers.entries.into_iter().map(Map::node));

    // A sync group's scripts run once, with its first member.
    let led_group = sync_group.filter(|sync_group| sync_group.members[0] == instance.peek(1));
    add_notify_keys(group, instance, led_group.map(|sync_group| sync_group.block), context, draft)
}

/// Adds the notify scripts of an instance, and those of the sync group that it is the first member of.
fn add_notify_keys(
    mut group: Map,
    instance: &Statement,
    sync_group: Option<&Statement>,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Map> {
    let mut has_notify = false;
    for (keyword, key) in NOTIFY_KEYS {
        let mut lines = Vec::from_iter(notify(instance, keyword, context, draft)?);
        if let Some(sync_group) = sync_group
            && let Some(state) = keyword.strip_prefix("notify_")
        {
            lines.extend(notify(sync_group, keyword, context, draft)?);
            // A sync group's general script runs for each state, with keepalived's four arguments.
            if let Some(line) = notify(sync_group, "notify", context, draft)? {
                let arguments =
                    shell_words::join(["GROUP", sync_group.peek(1), &state.to_uppercase(), "0"]);
                lines.push(format!("{line} {arguments}"));
            }
        }

        has_notify |= !lines.is_empty();
        group = group.texts(key, lines);
    }
    Ok(group.text("notifyTimeout", has_notify.then_some("none")))
}

/// How many checks of a process must fail to last for `delay` after the first.
fn fall_for_delay(delay: Duration) -> u8 {
    let further_checks = (delay.as_millis() / PROCESS_PERIOD_MS).min(MAX_FALL - 1);
    further_checks as u8 + 1
}

/// Converts a block's notify directive `keyword` to a command line, and warns if the script involves an HAProxy that
/// kube-vip replaces. Returns `None` if there is no such directive, or if it only controls that HAProxy.
fn notify(
    block: &Statement,
    keyword: &str,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<String>> {
    let Some(statement) = block.take_child(keyword) else { return Ok(None) };
    let script = Script::read(statement, draft)?;
    statement.mark_imported();

    if script.needs_haproxy(context.haproxy) {
        let line = statement.peek(1);
        let is_one_command = line.contains("haproxy") && !line.contains(['&', ';', '|']);
        let calls_init =
            ["systemctl ", "service ", "/etc/init.d/"].iter().any(|command| line.contains(command));
        if is_one_command && calls_init {
            statement.omit(Level::Different, "omitted, because it controls HAProxy");
            return Ok(None);
        }

        if script.acts_on("haproxy", &["start", "restart", "-f"]) {
            statement.report_breaking(
                "it starts HAProxy, whose ports kube-vip takes; remove that from the script",
            );
        } else {
            statement.report_difference("it names HAProxy, which kube-vip replaces");
        }
    }

    // The words are `KEYWORD SCRIPT [USER [GROUP]]`.
    let user_and_group = &statement.words[2..];
    Ok(Some(script.command(user_and_group, context, draft)))
}

struct Trackers<'a> {
    context: Context<'a>,
    /// The entries of the group's `track` list.
    entries: Vec<Map>,
    /// The positive weights of omitted checks of HAProxy. Hosts that still run keepalived have them too.
    omitted_weights: i32,
    has_haproxy: bool,
}

impl Trackers<'_> {
    /// Adds the interfaces, scripts and processes that a block tracks.
    ///
    /// Without `uses_weights`, as in a sync group, keepalived drops weighted scripts and the weights of interfaces.
    fn add(&mut self, block: &Statement, uses_weights: bool, draft: &mut Draft<'_>) -> Result<()> {
        for entry in block.entries("track_interface") {
            let weight = read_weight(entry)?;
            let weight = if uses_weights { weight } else { None };
            self.entries.push(
                Map::of(entry)
                    .text("interface", Some(entry.take_word(0)?))
                    .number("weight", weight),
            );
        }

        for (list, kind) in
            [("track_script", "vrrp_script"), ("track_process", "vrrp_track_process")]
        {
            for entry in block.entries(list) {
                self.add_check(entry, kind, uses_weights, draft)?;
            }
        }
        Ok(())
    }

    /// Adds a tracker for an entry of keepalived's `track_script` or `track_process`. `kind` is the keyword of the
    /// block that defines it. Without `uses_weights`, as in a sync group, a weighted check is omitted.
    fn add_check(
        &mut self,
        entry: &Statement,
        kind: &str,
        uses_weights: bool,
        draft: &mut Draft<'_>,
    ) -> Result<()> {
        let Some(definition) = take_definition(self.context.file, kind, entry.take_word(0)?) else {
            entry.omit(
                Level::Different,
                format!("there is no {kind} of this name, so nothing is tracked"),
            );
            return Ok(());
        };

        let default_weight = match definition.take_child("weight") {
            Some(line) => read_weight(line)?,
            None => None,
        };
        let weight = read_weight(entry)?.or(default_weight).filter(|weight| *weight != 0);
        // There is no tracker for a check of HAProxy if kube-vip replaces that.
        let tracker = match kind {
            "vrrp_script" => self.convert_script(definition, draft)?,
            _ => self.convert_process(definition)?,
        };

        if weight.is_some() && !uses_weights {
            entry.omit(
                Level::Different,
                "omitted, because keepalived too ignores a weighted check in a sync group",
            );
        } else if let Some(tracker) = tracker {
            self.entries.push(tracker.text("name", Some(entry.peek(0))).number("weight", weight));
        } else {
            // The omitted check counts as always passing, so a positive weight is added to the priority for good.
            self.omitted_weights += i32::from(weight.unwrap_or(0).max(0));
        }
        Ok(())
    }

    /// Converts a `vrrp_script` to a tracker; `None` if it checks an HAProxy that kube-vip replaces.
    fn convert_script(
        &mut self,
        definition: &Statement,
        draft: &mut Draft<'_>,
    ) -> Result<Option<Map>> {
        let statement =
            definition.take_child("script").ok_or_else(|| definition.error("missing `script`"))?;
        let script = Script::read(statement, draft)?;
        let account = account(definition);
        self.has_haproxy |= script.names_haproxy();

        if script.needs_haproxy(self.context.haproxy) {
            omit_haproxy_check(definition, statement.peek(1));
            return Ok(None);
        }
        if script.looks_for_listener(self.context.haproxy) {
            statement.report_breaking(
                "it seems to look for HAProxy's listening socket, which a port on a VIP or in the kernel lacks; \
                 if so, remove it from `track`",
            );
        }

        let map = match bash_connect(statement.peek(1)) {
            Some((address, port)) => {
                Map::of(statement).text("address", Some(address)).number("port", Some(port))
            }
            None => Map::of(statement)
                .text("command", Some(script.command(account, self.context, draft))),
        };
        add_timing(map, definition).map(Some)
    }

    /// Converts a `vrrp_track_process` to a tracker; `None` if it tracks an HAProxy that kube-vip replaces.
    fn convert_process(&mut self, definition: &Statement) -> Result<Option<Map>> {
        let statement = definition
            .take_child("process")
            .ok_or_else(|| definition.error("missing `process`"))?;
        let is_haproxy = statement.take_word(1)?.contains("haproxy");
        self.has_haproxy |= is_haproxy;
        if is_haproxy && matches!(self.context.haproxy, HaproxyOutcome::Replaced(_)) {
            definition.ignore();
            return Ok(None);
        }

        statement.mark_imported();
        // These directives need no counterpart. Looking them up marks them as imported.
        switch(definition, "full_command");
        definition.take_child("param_match initial|param_match exact");

        let fall = seconds(definition, "delay|terminate_delay")?.map(fall_for_delay);

        let map = Map::of(statement).text("process", Some(statement.words[1..].join(" ")));
        Ok(Some(map.number("count", definition.value::<u32>("quorum")?).number("fall", fall)))
    }
}

/// Omits a `vrrp_script` that checks HAProxy, which kube-vip replaces.
///
/// Nothing is lost if `command` is a single one such as `pidof haproxy`. Any other may check more than HAProxy, so the
/// user is told to add those checks to the key `track`.
fn omit_haproxy_check(definition: &Statement, command: &str) {
    let checks_only_haproxy = command.ends_with(" haproxy") && !command.contains(['&', ';', '|']);
    let level = if checks_only_haproxy { Level::NoEffect } else { Level::Different };
    definition.omit(level, "omitted, because it checks HAProxy; if it checks more, `track` that");
}

/// Adds the period, timeout and thresholds of a `vrrp_script`, with keepalived's defaults.
fn add_timing(map: Map, definition: &Statement) -> Result<Map> {
    let map = map
        .duration("period", seconds(definition, "interval")?.or(Some(Duration::from_secs(1))))
        .duration("timeout", seconds(definition, "timeout")?.filter(|timeout| !timeout.is_zero()))
        .number("fall", definition.value::<u32>("fall")?.or(Some(1)))
        .number("rise", definition.value::<u32>("rise")?.or(Some(1)));
    Ok(map)
}

/// Recognises Bash's `</dev/tcp/ADDRESS/PORT`.
fn bash_connect(script: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = script.strip_prefix("</dev/tcp/")?.split_once('/')?;
    Some((address.parse().ok()?, port.parse().ok()?))
}

/// Reads the `weight N` option of a keepalived tracker, and warns about `reverse`, which kube-vip lacks.
fn read_weight(statement: &Statement) -> Result<Option<i16>> {
    if statement.take_option(1, "reverse").is_some() {
        statement.report_breaking("`reverse` is not supported; invert the check");
    }
    statement.argument(0, "weight")
}
