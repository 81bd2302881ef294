//! Converts what an instance and its sync group track, and their notify scripts.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;

use super::command::{Script, take_user_and_group};
use super::{Context, take_definition, take_seconds, take_switch};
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
        for entry in block.take_entries("group") {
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

/// Adds the priority, sync group, trackers and notify scripts of a keepalived `vrrp_instance` to its VRRP `group`.
pub(super) fn add_to_group(
    group: Map,
    instance: &Statement,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Map> {
    let sync_group = SyncGroup::find(context.file, instance.name());
    let trackers = Trackers::read(instance, sync_group.as_ref(), context, draft)?;

    // Omitted checks count as always passing, so their positive weights become a fixed bonus on the priority.
    let group = group
        .number("priority", Some(priority(instance, trackers.priority_bonus)?))
        .text("syncGroup", sync_group.as_ref().map(|sync_group| sync_group.block.name()))
        .list("track", trackers.entries.into_iter().map(Map::into_node));

    // A sync group's notify scripts must run only once, so only its first member gets them.
    let sync_group_block = match sync_group {
        Some(SyncGroup { block, members }) if members[0] == instance.name() => Some(block),
        _ => None,
    };
    add_notify_keys(group, instance, sync_group_block, context, draft)
}

/// Reads a `vrrp_instance`'s priority, and adds `priority_bonus`, the weights of its omitted checks. The bonus never
/// raises it to 255, which VRRP reserves for the owner of the addresses.
fn priority(instance: &Statement, priority_bonus: i32) -> Result<i32> {
    let configured = i32::from(instance.take_value::<u8>("priority")?.unwrap_or(DEFAULT_PRIORITY));
    // The cap is 254, unless 255 itself is configured, which must be kept.
    let max_priority = configured.max(MAX_BACKUP_PRIORITY);
    Ok((configured + priority_bonus).min(max_priority))
}

/// Adds the notify scripts of a keepalived `vrrp_instance`, which run when its state changes, to its VRRP `group`. The
/// scripts of `sync_group`, if given, run after the instance's own.
fn add_notify_keys(
    mut group: Map,
    instance: &Statement,
    sync_group: Option<&Statement>,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Map> {
    let mut has_commands = false;
    for (keyword, key) in NOTIFY_KEYS {
        let mut commands = Vec::from_iter(convert_notify(instance, keyword, context, draft)?);
        if let Some(sync_group) = sync_group {
            commands.extend(sync_group_commands(sync_group, keyword, context, draft)?);
        }

        has_commands |= !commands.is_empty();
        group = group.texts(key, commands);
    }

    // Unlike kube-vip by default, keepalived does not limit how long these scripts run.
    Ok(group.text("notifyTimeout", has_commands.then_some("none")))
}

/// The commands that a `vrrp_sync_group` runs on entering the state of `keyword`, such as `notify_master`: the script
/// for that state, and then its general `notify` script. Returns none for the keyword `notify` itself.
fn sync_group_commands(
    sync_group: &Statement,
    keyword: &str,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Vec<String>> {
    let Some(state) = keyword.strip_prefix("notify_") else { return Ok(Vec::new()) };
    let mut commands = Vec::from_iter(convert_notify(sync_group, keyword, context, draft)?);

    if let Some(general_command) = convert_notify(sync_group, "notify", context, draft)? {
        // keepalived's arguments are the kind of block, its name, the new state and the priority.
        let arguments = shell_words::join(["GROUP", sync_group.name(), &state.to_uppercase(), "0"]);
        commands.push(format!("{general_command} {arguments}"));
    }
    Ok(commands)
}

/// Converts keepalived's `delay` before a missing process counts as failed to `fall`, the number of failed checks: the
/// first one, and those that fit into the delay after it.
fn fall_for_delay(delay: Duration) -> u8 {
    let further_checks = (delay.as_millis() / PROCESS_PERIOD_MS).min(MAX_FALL - 1);
    further_checks as u8 + 1
}

/// Converts a block's notify directive `keyword` to a command line, and warns if the script involves an HAProxy that
/// kube-vip replaces. Returns `None` if there is no such directive, or if it only controls that HAProxy.
fn convert_notify(
    block: &Statement,
    keyword: &str,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<String>> {
    let Some(statement) = block.take_child(keyword) else { return Ok(None) };
    let script = Script::read(statement, draft)?;
    statement.mark_imported();

    if script.breaks_without_haproxy(context.haproxy) {
        let command_line = statement.peek(1);
        if only_controls_haproxy_service(command_line) {
            statement.omit(Level::Different, "omitted, because it controls HAProxy");
            return Ok(None);
        }

        // `haproxy -f FILE` starts it directly.
        let starts_haproxy = script.acts_on("haproxy", &["start", "restart", "-f"]);
        if starts_haproxy {
            statement.report_breaking(
                "it starts HAProxy, whose ports kube-vip takes; remove that from the script",
            );
        } else {
            statement.report_difference("it names HAProxy, which kube-vip replaces");
        }
    }

    // The words are `KEYWORD SCRIPT [USER [GROUP]]`.
    let user_and_group = &statement.words[2..];
    Ok(Some(script.convert(user_and_group, context, draft)))
}

/// Whether a command line is a single call of the init system that names HAProxy, such as `systemctl reload haproxy`.
fn only_controls_haproxy_service(command_line: &str) -> bool {
    const INIT_COMMANDS: [&str; 3] = ["systemctl ", "service ", "/etc/init.d/"];

    let is_single_command = !command_line.contains(['&', ';', '|']);
    let calls_init = INIT_COMMANDS.iter().any(|command| command_line.contains(command));
    is_single_command && calls_init && command_line.contains("haproxy")
}

/// The converted checks whose results change a VRRP group's priority or state.
struct Trackers<'a> {
    context: Context<'a>,
    /// The entries of the group's `track` list.
    entries: Vec<Map>,
    /// The positive weights of omitted checks of HAProxy. Hosts that still run keepalived have them too.
    priority_bonus: i32,
    tracks_haproxy: bool,
}

impl<'a> Trackers<'a> {
    /// Converts what a keepalived `vrrp_instance` and its sync group track. If HAProxy keeps running and nothing checks
    /// it, a tracker for its process is added.
    fn read(
        instance: &Statement,
        sync_group: Option<&SyncGroup<'_>>,
        context: Context<'a>,
        draft: &mut Draft<'_>,
    ) -> Result<Self> {
        let mut trackers =
            Self { context, entries: Vec::new(), priority_bonus: 0, tracks_haproxy: false };

        let instance_uses_weights = sync_group.is_none_or(SyncGroup::uses_weights);
        trackers.add(instance, instance_uses_weights, draft)?;
        if let Some(sync_group) = sync_group {
            // The sync group's own trackers always keep their weights.
            let uses_weights = true;
            trackers.add(sync_group.block, uses_weights, draft)?;
        }

        // While HAProxy serves the ports, the VIP must leave a host on which it has stopped.
        if matches!(context.haproxy, HaproxyOutcome::Kept(_)) && !trackers.tracks_haproxy {
            let tracker = Map::default().text("process", Some("haproxy")).number("fall", Some(3));
            trackers.entries.push(tracker);
        }
        Ok(trackers)
    }

    /// Adds a tracker for each interface, script and process that a keepalived instance or sync group tracks.
    ///
    /// Without `uses_weights`, as for a member of a sync group, interfaces lose their weights and weighted checks are
    /// omitted, as in keepalived.
    fn add(&mut self, block: &Statement, uses_weights: bool, draft: &mut Draft<'_>) -> Result<()> {
        for entry in block.take_entries("track_interface") {
            let configured_weight = read_weight(entry)?;
            let weight = if uses_weights { configured_weight } else { None };
            let interface = entry.take_word(0)?;
            let tracker = Map::for_statement(entry)
                .text("interface", Some(interface))
                .number("weight", weight);
            self.entries.push(tracker);
        }

        for entry in block.take_entries("track_script") {
            self.add_check(entry, "vrrp_script", uses_weights, draft)?;
        }
        for entry in block.take_entries("track_process") {
            self.add_check(entry, "vrrp_track_process", uses_weights, draft)?;
        }
        Ok(())
    }

    /// Adds a tracker for an `entry` of keepalived's `track_script` or `track_process`, which names a top-level block
    /// with `definition_keyword`.
    ///
    /// The entry is omitted, with a note that the behaviour differs, if there is no such block, or if it has a weight
    /// although `uses_weights` is false, as in most sync groups. A check of an HAProxy that kube-vip replaces is
    /// omitted too.
    fn add_check(
        &mut self,
        entry: &Statement,
        definition_keyword: &str,
        uses_weights: bool,
        draft: &mut Draft<'_>,
    ) -> Result<()> {
        let name = entry.take_word(0)?;
        let Some(definition) = take_definition(self.context.file, definition_keyword, name) else {
            let reason =
                format!("there is no {definition_keyword} of this name, so nothing is tracked");
            entry.omit(Level::Different, reason);
            return Ok(());
        };

        let weight = effective_weight(entry, definition)?;
        // There is no tracker if the block checks an HAProxy that kube-vip replaces.
        let tracker = match definition_keyword {
            "vrrp_script" => self.convert_script(definition, draft)?,
            _ => self.convert_process(definition)?,
        };

        if weight.is_some() && !uses_weights {
            let reason = "omitted, because keepalived too ignores a weighted check in a sync group";
            entry.omit(Level::Different, reason);
        } else if let Some(tracker) = tracker {
            let named_tracker = tracker.text("name", Some(name)).number("weight", weight);
            self.entries.push(named_tracker);
        } else {
            // There is no tracker, so this is a check of a replaced HAProxy. It counts as always passing, so a positive
            // weight always raises the priority.
            let positive_weight = weight.unwrap_or(0).max(0);
            self.priority_bonus += i32::from(positive_weight);
        }
        Ok(())
    }

    /// Converts keepalived's `vrrp_script` block to a tracker, and records whether it mentions HAProxy. Returns `None`
    /// if it checks an HAProxy that kube-vip replaces.
    fn convert_script(
        &mut self,
        definition: &Statement,
        draft: &mut Draft<'_>,
    ) -> Result<Option<Map>> {
        let statement =
            definition.take_child("script").ok_or_else(|| definition.error("missing `script`"))?;
        let script = Script::read(statement, draft)?;
        let command_line = statement.peek(1);
        let account = take_user_and_group(definition);
        self.tracks_haproxy |= script.mentions_haproxy();

        // Omit a script that would always fail once HAProxy is gone.
        if script.breaks_without_haproxy(self.context.haproxy) {
            omit_haproxy_check(definition, command_line);
            return Ok(None);
        }
        // Warn of a script that looks for a listening socket. HAProxy has one on every host. kube-vip has one for a VIP
        // only on the VIP's owner, and none if the kernel balances the port.
        if script.looks_for_listener(self.context.haproxy) {
            statement.report_breaking(
                "it seems to look for HAProxy's listening socket, which a port on a VIP or in the kernel lacks; \
                 if so, remove it from `track`",
            );
        }

        // A script that only opens a TCP connection becomes a TCP check.
        let map = match parse_bash_tcp_connect(command_line) {
            Some((address, port)) => Map::for_statement(statement)
                .text("address", Some(address))
                .number("port", Some(port)),
            None => Map::for_statement(statement)
                .text("command", Some(script.convert(account, self.context, draft))),
        };
        add_timing(map, definition).map(Some)
    }

    /// Converts keepalived's `vrrp_track_process` block to a tracker, and records whether the process is HAProxy.
    /// Returns `None` if it is an HAProxy that kube-vip replaces.
    fn convert_process(&mut self, definition: &Statement) -> Result<Option<Map>> {
        let statement = definition
            .take_child("process")
            .ok_or_else(|| definition.error("missing `process`"))?;
        let is_haproxy = statement.take_word(1)?.contains("haproxy");
        self.tracks_haproxy |= is_haproxy;
        if is_haproxy && matches!(self.context.haproxy, HaproxyOutcome::Replaced(_)) {
            definition.ignore();
            return Ok(None);
        }

        statement.mark_imported();
        // These directives need no counterpart. Looking them up marks them as imported. `|` separates alternatives.
        take_switch(definition, "full_command");
        definition.take_child("param_match initial|param_match exact");

        // keepalived tolerates a missing process for a time, and kube-vip for a number of failed checks (`fall`).
        let delay = take_seconds(definition, "delay|terminate_delay")?;
        let fall = delay.map(fall_for_delay);

        // The words are `process NAME [ARGUMENT…]`, and `quorum` is the number of such processes that must run.
        let process = statement.words[1..].join(" ");
        let count = definition.take_value::<u32>("quorum")?;

        let tracker = Map::for_statement(statement)
            .text("process", Some(process))
            .number("count", count)
            .number("fall", fall);
        Ok(Some(tracker))
    }
}

/// Omits a `vrrp_script` that checks HAProxy, which kube-vip replaces.
///
/// A simple `command` such as `pidof haproxy` checks nothing else, so omitting it has no effect. A more complex command
/// may also check other things. The message tells the user to add those checks to the key `track`.
fn omit_haproxy_check(definition: &Statement, command: &str) {
    let checks_only_haproxy = command.ends_with(" haproxy") && !command.contains(['&', ';', '|']);
    let level = if checks_only_haproxy { Level::NoEffect } else { Level::Different };
    definition.omit(level, "omitted, because it checks HAProxy; if it checks more, `track` that");
}

/// Adds the period, timeout and thresholds of a `vrrp_script`, with keepalived's defaults.
fn add_timing(map: Map, definition: &Statement) -> Result<Map> {
    let period = take_seconds(definition, "interval")?.unwrap_or(Duration::from_secs(1));
    let timeout = take_seconds(definition, "timeout")?.filter(|timeout| !timeout.is_zero());
    let fall = definition.take_value::<u32>("fall")?.unwrap_or(1);
    let rise = definition.take_value::<u32>("rise")?.unwrap_or(1);

    Ok(map
        .duration("period", Some(period))
        .duration("timeout", timeout)
        .number("fall", Some(fall))
        .number("rise", Some(rise)))
}

/// Recognises Bash's `</dev/tcp/ADDRESS/PORT`.
fn parse_bash_tcp_connect(script: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = script.strip_prefix("</dev/tcp/")?.split_once('/')?;
    Some((address.parse().ok()?, port.parse().ok()?))
}

/// The weight of a tracked script or process: that of its `entry` in the instance's list, or else that of its
/// `definition`. A weight of 0 means none.
fn effective_weight(entry: &Statement, definition: &Statement) -> Result<Option<i16>> {
    let default_weight = match definition.take_child("weight") {
        Some(line) => read_weight(line)?,
        None => None,
    };
    Ok(read_weight(entry)?.or(default_weight).filter(|weight| *weight != 0))
}

/// Reads the `weight N` option of a keepalived tracker, and warns about `reverse`, which kube-vip lacks.
///
/// The statement is either `NAME weight N [reverse]` or `weight N [reverse]`. So the search for `weight` starts at word
/// 0, and that for `reverse` at word 1.
fn read_weight(statement: &Statement) -> Result<Option<i16>> {
    if statement.take_option(1, "reverse").is_some() {
        statement.report_breaking("`reverse` is not supported; invert the check");
    }
    statement.take_option_value(0, "weight")
}
