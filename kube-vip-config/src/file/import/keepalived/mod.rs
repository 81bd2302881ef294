//! Converts keepalived's directives. Defaults are those of keepalived.conf(5).

mod checks;
mod command;
mod effects;
mod instance;
mod routes;
mod scripts;
mod virtual_server;

use std::time::Duration;

use anyhow::Result;

pub(super) use self::effects::effect;
use self::instance::Globals;
use super::draft::Draft;
use super::haproxy::HaproxyOutcome;
use super::map::Map;
use super::statement::Statement;

/// The instances without their scripts. Those depend on whether HAProxy is replaced, which depends on the VIPs.
pub(super) struct Instances<'a> {
    file: &'a [Statement],
    globals: Globals<'a>,
    groups: Vec<(&'a Statement, Map)>,
}

/// What converting scripts and checks needs.
#[derive(Clone, Copy)]
struct Context<'a> {
    file: &'a [Statement],
    globals: &'a Globals<'a>,
    haproxy: &'a HaproxyOutcome,
}

impl<'a> Instances<'a> {
    /// Reads keepalived's global settings, and converts each `vrrp_instance` apart from its scripts. Those are
    /// converted later, when it is known whether HAProxy is replaced.
    pub(super) fn read(file: &'a [Statement], draft: &mut Draft<'a>) -> Result<Self> {
        let globals = Globals::read(file)?;

        let mut groups = Vec::new();
        for statement in file {
            if statement.take_keyword("vrrp_instance")
                && let Some(group) = instance::convert(statement, &globals, draft)?
            {
                groups.push((statement, group));
            }
        }

        // A single word at the top level, without a block, configures nothing, so it is not reported as unknown.
        for statement in file {
            if statement.words.len() == 1 && statement.children.is_empty() {
                statement.ignore();
            }
        }
        Ok(Self { file, globals, groups })
    }

    /// Adds the VRRP groups to the draft, each completed with its instance's scripts, and converts keepalived's virtual
    /// servers. `haproxy` tells whether kube-vip replaces HAProxy, which some scripts check.
    pub(super) fn convert(self, haproxy: &HaproxyOutcome, draft: &mut Draft<'a>) -> Result<()> {
        let context = Context { file: self.file, globals: &self.globals, haproxy };
        for (instance, group) in self.groups {
            // Each instance searches the whole file for the definitions of its scripts. Count that work toward the
            // import's size limit, which bounds the quadratic cost.
            draft.count_toward_limit(instance, self.file.len())?;
            let group = scripts::add_to_group(group, instance, context, draft)?;
            draft.groups.push(group.into_node());
        }

        for statement in self.file {
            if statement.take_keyword("virtual_server") {
                virtual_server::convert(statement, context, draft)?;
            }
        }
        Ok(())
    }
}

/// Finds the top-level block `KEYWORD NAME`. Marks its first line as imported, so that it is not reported as unused.
fn take_definition<'a>(file: &'a [Statement], keyword: &str, name: &str) -> Option<&'a Statement> {
    let block = file.iter().find(|block| block.name() == name && block.is(keyword))?;
    block.mark_imported();
    Some(block)
}

/// Reads a block's boolean directive, which is on unless its value is `false`, `off` or `no`, and marks it as imported.
/// Returns `None` if it is absent.
fn take_switch(block: &Statement, keywords: &str) -> Option<bool> {
    block.take_child(keywords).map(|line| !matches!(line.take_word(1), Ok("false" | "off" | "no")))
}

/// Reads a block's directive `KEYWORD SECONDS`, which may have a fraction, and marks it as imported. Returns `None` if
/// it is absent.
fn take_seconds(block: &Statement, keyword: &str) -> Result<Option<Duration>> {
    let Some(line) = block.take_child(keyword) else { return Ok(None) };
    line.mark_imported();

    let duration = Duration::try_from_secs_f64(line.parse_word(1)?)
        .map_err(|_| line.error("invalid duration"))?;
    Ok(Some(duration))
}
