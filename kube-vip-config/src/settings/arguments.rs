//! Builds clap arguments and grouped help from the settings table.
//!
//! clap only tokenises. [`super::resolve`] validates the values, so that it can merge in variables and the file and
//! report all errors at once.

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::resolve::Words;
use super::setting::{Kind, Setting};
use super::table::{self, GROUPS, NameKind, OLD};

/// The flags given on the command line.
#[derive(Clone, Debug, Default)]
pub struct Flags(pub Words);

impl clap::Args for Flags {
    /// Adds a flag for each setting, under its group's heading. Obsolete flags are accepted too, but hidden.
    fn augment_args(mut command: Command) -> Command {
        for group in &GROUPS {
            let flags = group.settings.iter().filter_map(argument);
            command = command.args(flags.map(|flag| flag.help_heading(group.title)));
        }

        let old = OLD.iter().filter_map(|old| match old.place {
            NameKind::Flag => Some(flag(old.name, Kind::Text).hide(true)),
            NameKind::Switch => Some(flag(old.name, Kind::Bool).hide(true)),
            NameKind::Variable | NameKind::Key => None,
        });
        command.args(old)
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
        let old = OLD.iter().filter(|old| matches!(old.place, NameKind::Flag | NameKind::Switch));
        let names = table::all().filter_map(|setting| setting.flag).chain(old.map(|old| old.name));

        let mut words = Words::new();
        for name in names {
            for text in matches.get_many::<String>(name).unwrap_or_default() {
                words.push((name.to_owned(), text.clone()));
            }
        }
        Ok(Self(words))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Whether the flag `word` takes the next argument as its value; `None` if it is not in the settings table.
pub fn takes_next(word: &str) -> Option<bool> {
    if let Some(long) = word.strip_prefix("--") {
        let (name, has_value) = match long.split_once('=') {
            Some((name, _)) => (name, true),
            None => (long, false),
        };
        let setting = table::all().find(|setting| setting.flag == Some(name))?;
        return Some(!has_value && setting.kind != Kind::Bool);
    }

    let setting = table::all()
        .find(|setting| setting.short.is_some_and(|letter| word == format!("-{letter}")))?;
    Some(setting.kind != Kind::Bool)
}

/// Defines the long flag `name` for a setting of this type. It may be repeated.
fn flag(name: &'static str, kind: Kind) -> Arg {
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

fn argument(setting: &Setting) -> Option<Arg> {
    let flag = flag(setting.flag?, setting.kind).help(help_text(setting));
    Some(match setting.short {
        Some(letter) => flag.short(letter),
        None => flag,
    })
}

/// A setting's help text: description, default and environment variable.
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
