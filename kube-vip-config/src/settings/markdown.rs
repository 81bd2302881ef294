//! Generates `docs/settings.md` from the settings table. A test checks that the page is current.

use std::fmt::Write as _;

use super::setting::{Kind, Setting, State};
use super::table::{GROUPS, NameKind, OLD};

const HEAD: &str = "\
# Settings of `kube-vip manager`

<!-- Generated from kube-vip-config/src/settings/table. Change it there, then run
     KUBE_VIP_WRITE_DOCS=1 cargo test -p kube-vip --test docs -->

These are the flags, variables and file keys of Go kube-vip, with the same names and defaults. Intentional differences are in [Migration](migration.md#migrating-from-go-kube-vip). Hosts without Kubernetes have [another file](hosts.md#the-configuration-file).

`kube-vip check` prints the effective settings and their sources.

* Precedence: variable, flag, file (`--config-file`), default. An empty variable is ignored.
* Boolean flags are `--arp` or `--arp=true`, never `--arp true`. True and false are also `1`, `t`, `T`, `TRUE`, `True` and `0`, `f`, `F`, `FALSE`, `False`.
* Variable names are case-sensitive; file keys are not.
* Options of a disabled feature are ignored.
";

/// Renders the settings page as Markdown.
pub fn page() -> String {
    let mut page = HEAD.to_owned();
    for group in &GROUPS {
        let _ = write!(page, "\n## {}\n\n{}\n\n", group.title, group.about);
        page += "| flag | variable | file key | default | meaning |\n|---|---|---|---|---|\n";
        for setting in group.settings {
            page += &row(setting);
        }
    }

    append_obsolete_settings(&mut page);
    page
}

/// Appends a table with one row for each reason why settings are obsolete.
fn append_obsolete_settings(page: &mut String) {
    *page += "\n## Obsolete settings\n\nAccepted but ignored; the reason is logged.\n\n| flags, \
     variables and keys | reason |\n|---|---|\n";

    let mut reasons: Vec<&str> = OLD.iter().map(|old| old.why).collect();
    reasons.dedup();
    for why in reasons {
        let mut names = Vec::new();
        for old in OLD.iter().filter(|old| old.why == why) {
            names.push(match old.place {
                NameKind::Variable | NameKind::Key => format!("`{}`", old.name),
                NameKind::Flag | NameKind::Switch => format!("`--{}`", old.name),
            });
        }
        let _ = writeln!(page, "| {} | {why} |", names.join(", "));
    }
}

/// A name as inline code; empty if there is none.
fn code(prefix: &str, name: Option<&str>) -> String {
    match name {
        Some(name) => format!("`{prefix}{name}`"),
        None => String::new(),
    }
}

/// Renders one setting as a row of the Markdown table: flag, variables, file key, default and meaning.
fn row(setting: &Setting) -> String {
    let mut flag = code("--", setting.flag);
    if let Some(letter) = setting.short {
        let _ = write!(flag, ", `-{letter}`");
    }

    let names = setting.variable.iter().chain(setting.also);
    let variables = names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let default = match (setting.kind, setting.default) {
        (_, "") => String::new(),
        (Kind::Bool, default) => default.to_owned(),
        (_, default) => format!("`{default}`"),
    };

    let mut meaning = setting.does.to_owned();
    if let Some(history) = setting.history {
        let _ = write!(meaning, " ({history})");
    }
    match setting.state {
        State::Works | State::Of(_) => {}
        State::Replaced(why) => {
            let _ = write!(meaning, ". *{why}*");
        }
        State::Needless(why) => {
            let _ = write!(meaning, ". *No effect: {why}*");
        }
    }

    format!("| {flag} | {variables} | {} | {default} | {meaning} |\n", code("", setting.key))
}
