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
            page += &table_row(setting);
        }
    }

    append_obsolete_settings(&mut page);
    page
}

/// Appends the Markdown table of obsolete settings. Those that are obsolete for the same reason share a row.
fn append_obsolete_settings(page: &mut String) {
    *page += "\n## Obsolete settings\n\nAccepted but ignored; the reason is logged.\n\n| flags, \
     variables and keys | reason |\n|---|---|\n";

    // Settings with the same reason are adjacent in `OLD`.
    let mut reasons: Vec<&str> = OLD.iter().map(|obsolete| obsolete.why).collect();
    reasons.dedup();

    for reason in reasons {
        let mut names = Vec::new();
        for obsolete in OLD.iter().filter(|obsolete| obsolete.why == reason) {
            names.push(match obsolete.place {
                NameKind::Variable | NameKind::Key => format!("`{}`", obsolete.name),
                NameKind::Flag | NameKind::Switch => format!("`--{}`", obsolete.name),
            });
        }
        let _ = writeln!(page, "| {} | {reason} |", names.join(", "));
    }
}

/// Renders one setting as a row of the Markdown table: flag, variables, file key, default and meaning.
fn table_row(setting: &Setting) -> String {
    let mut flag = setting.flag.map(|name| format!("`--{name}`")).unwrap_or_default();
    if let Some(letter) = setting.short {
        let _ = write!(flag, ", `-{letter}`");
    }

    let variable_and_aliases = setting.variable.iter().chain(setting.also);
    let variables =
        variable_and_aliases.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let key = setting.key.map(|key| format!("`{key}`")).unwrap_or_default();

    let default = match (setting.kind, setting.default) {
        (_, "") => String::new(),
        (Kind::Bool, default) => default.to_owned(),
        (_, default) => format!("`{default}`"),
    };

    format!("| {flag} | {variables} | {key} | {default} | {} |\n", meaning(setting))
}

/// Renders a setting's help text as Markdown, with its history in Go kube-vip. It adds the reason if the setting is
/// unsupported (`Replaced`) or ignored (`Needless`).
fn meaning(setting: &Setting) -> String {
    let help_text = setting.does;
    let mut text = help_text.to_owned();
    if let Some(history) = setting.history {
        let _ = write!(text, " ({history})");
    }

    match setting.state {
        // A setting that is an option `Of` another one is supported too.
        State::Works | State::Of(_) => text,
        State::Replaced(reason) => format!("{text}. *{reason}*"),
        State::Needless(reason) => format!("{text}. *No effect: {reason}*"),
    }
}
