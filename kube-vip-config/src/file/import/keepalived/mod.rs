//! Converts keepalived's directives. Defaults are those of keepalived.conf(5).

mod instance;
mod scripts;
mod virtual_server;

use std::time::Duration;

use anyhow::Result;

use super::draft::Draft;
use super::statement::Statement;

/// `replaces_haproxy`: HAProxy's configuration is imported too, so it will no longer run.
pub(super) fn convert(file: &[Statement], replaces_haproxy: bool, draft: &mut Draft) -> Result<()> {
    let no_globals = Statement::default();
    let globals = file.iter().find(|it| it.take("global_defs")).unwrap_or(&no_globals);
    let globals = instance::Globals::read(globals)?;
    for instance in file.iter().filter(|it| it.take("vrrp_instance")) {
        let Some(group) = instance::convert(instance, &globals, draft)? else { continue };
        draft.groups.push(scripts::add_to(group, instance, file, replaces_haproxy)?.node());
    }
    file.iter()
        .filter(|it| it.take("virtual_server"))
        .try_for_each(|it| virtual_server::convert(it, file, draft))
}

/// Imports the block that `reference` names in its word `index`.
fn definition<'a>(
    file: &'a [Statement],
    keyword: &str,
    reference: &Statement,
    index: usize,
) -> Result<&'a Statement> {
    let name = reference.word(index)?;
    let found = file.iter().find(|it| it.peek(1) == name && it.take(keyword));
    let found =
        found.ok_or_else(|| reference.error(format!("there is no {keyword} of this name")))?;
    found.word(1).map(|_| found)
}

fn seconds(block: &Statement, keyword: &str) -> Result<Option<Duration>> {
    let read = |it: &Statement| {
        Duration::try_from_secs_f64(it.parse(1)?).map_err(|_| it.error("invalid duration"))
    };
    block.child(keyword).map(read).transpose()
}
