//! The row type of the settings table, and its builder functions.

/// The definition of a `kube-vip manager` setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The variable name, or the flag name if there is no variable.
    pub name: &'static str,
    /// The flag, without the dashes.
    pub flag: Option<&'static str>,
    /// The one-letter flag.
    pub short: Option<char>,
    /// The environment variable.
    pub variable: Option<&'static str>,
    /// Aliases of the variable, in order of precedence.
    pub also: &'static [&'static str],
    /// The dotted, case-insensitive key in the configuration file.
    pub key: Option<&'static str>,
    pub kind: Kind,
    pub default: &'static str,
    /// Help text, without a full stop.
    pub does: &'static str,
    /// A note on differences between Go kube-vip versions.
    pub history: Option<&'static str>,
    pub state: State,
    pub empty: Empty,
    /// Another variable that must be set for this setting's variable to be read.
    pub gate: Option<&'static str>,
    /// Redact the value in output.
    pub secret: bool,
}

/// The type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean in the syntax of Go's `ParseBool`.
    Bool,
    Text,
    /// A comma-separated list; the flag may be repeated.
    List,
    /// An integer within inclusive bounds.
    Number(i64, i64),
    /// One of these words.
    Word(&'static [&'static str]),
    /// A Go duration, such as `300ms`.
    Duration,
    /// A JSON object with string values.
    Object,
}

/// Whether a setting is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Works,
    /// An option of the named setting, ignored while that is off.
    Of(&'static str),
    /// Unsupported: enabling it fails startup with this message.
    Replaced(&'static str),
    /// Accepted but ignored, for the given reason.
    Needless(&'static str),
}

/// How an empty value is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Empty {
    /// Treated as unset.
    Unset,
    /// A valid value in a flag or the file, but unset in a variable.
    ButForVariable,
    /// A valid value from any source.
    Counts,
}

/// A section of related settings in the help and documentation.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    pub title: &'static str,
    /// The section's introduction on the settings page.
    pub about: &'static str,
    pub settings: &'static [Setting],
}

/// Defines a supported setting with an environment variable of the same name. The builder methods add the rest, such as
/// a flag and help text.
///
/// By default, an empty value counts as unset, and the variable is read whatever other variables are set.
pub(super) const fn setting(name: &'static str, kind: Kind, default: &'static str) -> Setting {
    Setting {
        name,
        flag: None,
        short: None,
        variable: Some(name),
        also: &[],
        key: None,
        kind,
        default,
        does: "",
        history: None,
        state: State::Works,
        empty: Empty::Unset,
        gate: None,
        secret: false,
    }
}

/// A boolean setting that defaults to false.
pub(super) const fn switch(name: &'static str) -> Setting {
    setting(name, Kind::Bool, "false")
}

/// A string setting that defaults to empty.
pub(super) const fn text(name: &'static str) -> Setting {
    setting(name, Kind::Text, "")
}

/// An integer setting from 0 to `i32::MAX`.
pub(super) const fn number(name: &'static str, default: &'static str) -> Setting {
    setting(name, Kind::Number(0, i32::MAX as i64), default)
}

impl Setting {
    pub(super) const fn flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }

    pub(super) const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    pub(super) const fn no_variable(mut self) -> Self {
        self.variable = None;
        self
    }

    /// Sets the aliases of the environment variable, in order of precedence.
    pub(super) const fn also(mut self, aliases: &'static [&'static str]) -> Self {
        self.also = aliases;
        self
    }

    pub(super) const fn key(mut self, key: &'static str) -> Self {
        self.key = Some(key);
        self
    }

    pub(super) const fn default(mut self, text: &'static str) -> Self {
        self.default = text;
        self
    }

    /// Sets the help text, without a full stop.
    pub(super) const fn does(mut self, help_text: &'static str) -> Self {
        self.does = help_text;
        self
    }

    /// Sets a note on how versions of Go kube-vip differ, which the settings page shows after the help text.
    pub(super) const fn history(mut self, note: &'static str) -> Self {
        self.history = Some(note);
        self
    }

    pub(super) const fn state(mut self, state: State) -> Self {
        self.state = state;
        self
    }

    /// Makes this an option of the setting named `parent`: it is ignored while that one is off.
    pub(super) const fn option_of(self, parent: &'static str) -> Self {
        self.state(State::Of(parent))
    }

    /// Sets how an empty value is treated.
    pub(super) const fn empty(mut self, treatment: Empty) -> Self {
        self.empty = treatment;
        self
    }

    /// Makes this a setting for Services. Its environment variable is read only if the variable `svc_enable` is set
    /// too.
    pub(super) const fn service(mut self) -> Self {
        self.gate = Some("svc_enable");
        // A value from any source is ignored while Services are off.
        self.option_of("svc_enable")
    }

    pub(super) const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }
}
