//! Builds clap arguments and grouped help from the settings table.
//!
//! clap only tokenises. [`super::resolve`] validates the values, so that it can merge in variables and the file and
//! report all errors at once.

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::resolve::Words;
use super::setting::{Kind, Setting};
use super::table::{self, GROUPS, NameKind, OLD as OBSOLETE_SETTINGS};

/// The flags given on the command line.
#[derive(Clone, Debug, Default)]
pub struct Flags(pub Words);

impl clap::Args for Flags {
    /// Adds a flag for each setting, under its group's heading. Obsolete flags are accepted too, but hidden.
    fn augment_args(mut command: Command) -> Command {
        for group in &GROUPS {
            let flags = group.settings.iter().filter_map(flag_for_setting);
            command = command.args(flags.map(|flag| flag.help_heading(group.title)));
        }

        // `place` says where an obsolete name was used: as a flag, a variable or a file key.
        let obsolete_flags = OBSOLETE_SETTINGS.iter().filter_map(|obsolete| match obsolete.place {
            NameKind::Flag => Some(long_flag(obsolete.name, Kind::Text).hide(true)),
            NameKind::Switch => Some(long_flag(obsolete.name, Kind::Bool).hide(true)),
            NameKind::Variable | NameKind::Key => None,
        });
        command.args(obsolete_flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl Flags {
    /// Hides `argument` from `--help` if it is one of the agent's settings. Commands that only examine the settings
    /// pass this to [`Command::mut_args`].
    pub fn hide(argument: Arg) -> Arg {
        let is_setting =
            GROUPS.iter().any(|group| argument.get_help_heading() == Some(group.title));
        if is_setting { argument.hide(true) } else { argument }
    }
}

impl clap::FromArgMatches for Flags {
    /// Collects each given flag, current or obsolete, as a pair of its name and its unparsed value.
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let current_names = table::all().filter_map(|setting| setting.flag);
        let obsolete_names = OBSOLETE_SETTINGS
            .iter()
            .filter(|obsolete| matches!(obsolete.place, NameKind::Flag | NameKind::Switch))
            .map(|obsolete| obsolete.name);

        let mut given = Words::new();
        for name in current_names.chain(obsolete_names) {
            for text in matches.get_many::<String>(name).unwrap_or_default() {
                given.push((name.to_owned(), text.clone()));
            }
        }
        Ok(Self(given))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Whether a command-line argument, such as `--port` or `-n`, is a flag that takes the next argument as its value.
/// Boolean flags and those written as `--name=value` do not. `None` if the argument is not the flag of any setting.
pub fn takes_next(argument: &str) -> Option<bool> {
    if let Some(long) = argument.strip_prefix("--") {
        let name = long.split_once('=').map_or(long, |(name, _value)| name);
        let setting = table::all().find(|setting| setting.flag == Some(name))?;
        let has_inline_value = long.contains('=');
        return Some(!has_inline_value && setting.kind != Kind::Bool);
    }

    let is_given_short_flag = |letter: char| argument == format!("-{letter}");
    let setting = table::all().find(|setting| setting.short.is_some_and(is_given_short_flag))?;
    Some(setting.kind != Kind::Bool)
}

/// Defines the long flag `name` for a setting of this type. It may be repeated.
fn long_flag(name: &'static str, kind: Kind) -> Arg {
    let flag = Arg::new(name).long(name).action(ArgAction::Append);
    match kind {
        // As in Go: `--arp` or `--arp=true`, never `--arp true`.
        Kind::Bool => flag
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL"),
        Kind::Number(..) => flag.allow_negative_numbers(true).value_name("NUMBER"),
        Kind::Word(_) => flag.value_name("WORD"),
        Kind::Duration => flag.value_name("TIME"),
        Kind::List => flag.value_name("LIST"),
        Kind::Text | Kind::Object => flag.value_name("TEXT"),
    }
}

/// Defines a setting's flag, with its help text and its short form; `None` if the setting has no flag.
fn flag_for_setting(setting: &Setting) -> Option<Arg> {
    let flag = long_flag(setting.flag?, setting.kind).help(help_text(setting));
    Some(match setting.short {
        Some(letter) => flag.short(letter),
        None => flag,
    })
}

/// A setting's help text: its description, its default unless that is empty or false, and the environment variable that
/// can replace its flag.
fn help_text(setting: &Setting) -> String {
    let mut text = setting.does.to_owned();
    if !matches!(setting.default, "" | "false") {
        text += &format!(" [default: {}]", setting.default);
    }
    if setting.flag.is_some()
        && let Some(variable) = setting.variable
    {
        text += &format!(" [{variable}]");
    }
    text
}

/// The text after the flags in `--help`: examples, precedence rules and variables without a flag.
pub fn help(examples: &str) -> String {
    let mut text = format!("{examples}\n\n{RULES}");
    for setting in table::all().filter(|setting| setting.flag.is_none()) {
        text += &format!("  {}\n          {}\n", setting.name, help_text(setting));
    }
    text
}

const RULES: &str = "\
Environment variables are shown in brackets. Variables override flags, and flags override the
file (--config-file); empty variables are ignored. Boolean flags are --arp or --arp=true.
`kube-vip check` prints the effective settings and their sources.

Variables without a flag:
";
