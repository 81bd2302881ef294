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

/// Defines a supported setting with an environment variable of the same name.
///
/// It starts without a flag, aliases (`also`), help text (`does`) or a note on Go kube-vip's versions (`history`). An
/// empty value counts as unset, and no other variable must be set for it to be read (`gate`).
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

    pub(super) const fn also(mut self, names: &'static [&'static str]) -> Self {
        self.also = names;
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

    pub(super) const fn does(mut self, what: &'static str) -> Self {
        self.does = what;
        self
    }

    pub(super) const fn history(mut self, what: &'static str) -> Self {
        self.history = Some(what);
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

    pub(super) const fn empty(mut self, when: Empty) -> Self {
        self.empty = when;
        self
    }

    /// Makes this a setting for Services, which depends on `svc_enable` in two ways: its environment variable is read
    /// only if that variable is set too (the gate), and its value from any source is ignored while Services are off.
    pub(super) const fn service(mut self) -> Self {
        self.gate = Some("svc_enable");
        self.option_of("svc_enable")
    }

    pub(super) const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }
}
