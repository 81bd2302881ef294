//! One row of the table of settings, and the words it is written with.

/// A setting of `kube-vip manager`: everything that is known about it.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// What it is called here: its variable, or for the few that have none its flag.
    pub name: &'static str,
    /// The flag, without the dashes.
    pub flag: Option<&'static str>,
    /// The same in one letter.
    pub short: Option<char>,
    /// The environment variable.
    pub variable: Option<&'static str>,
    /// Other names of the variable; the first one counts.
    pub also: &'static [&'static str],
    /// The key in the configuration file, with dots between levels. Case does not matter there.
    pub key: Option<&'static str>,
    /// What its text must look like.
    pub kind: Kind,
    /// What holds where nothing is said.
    pub default: &'static str,
    /// What it does, in one sentence without a full stop.
    pub does: &'static str,
    /// What has changed about it over the versions of the Go program.
    pub history: Option<&'static str>,
    /// What has become of it here.
    pub state: State,
    /// When a text without any letter says something.
    pub empty: Empty,
    /// Its variable is read only where this other one is set too.
    pub gate: Option<&'static str>,
    /// Nobody but the agent is to see its value.
    pub secret: bool,
}

/// What a setting's text must look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// True or false, in the words of Go's `ParseBool`.
    Bool,
    /// Anything.
    Text,
    /// Words with commas between; a flag may be there several times.
    List,
    /// A whole number within these bounds.
    Number(i64, i64),
    /// One of these words.
    Word(&'static [&'static str]),
    /// A time in Go's form, like `300ms`.
    Duration,
    /// A JSON object of texts.
    Object,
}

/// What has become of a setting here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It does what it says.
    Works,
    /// It says more about another setting, and is as far as that one; without it, it does nothing.
    Of(&'static str),
    /// This will not exist. Whoever asks for it is told what replaces it, and nothing is started.
    Replaced(&'static str),
    /// It is accepted and does nothing, now or ever, for this reason.
    Needless(&'static str),
}

/// When a text without any letter says something, instead of being as if it were not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Empty {
    /// Never.
    Unset,
    /// Where a flag or the file says it.
    ButForVariable,
    /// Wherever it is said.
    Counts,
}

/// The settings of one purpose.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// The purpose, as a heading.
    pub title: &'static str,
    /// One or two sentences for who has never seen them.
    pub about: &'static str,
    /// The settings in the order in which they are shown.
    pub settings: &'static [Setting],
}

/// A row to begin with: a variable that does something.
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

/// A switch that is off unless said.
pub(super) const fn switch(name: &'static str) -> Setting {
    setting(name, Kind::Bool, "false")
}

/// A text that is empty unless said.
pub(super) const fn text(name: &'static str) -> Setting {
    setting(name, Kind::Text, "")
}

/// A whole number from 0 up to what Go's `int32` holds.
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

    pub(super) const fn of(self, other: &'static str) -> Self {
        self.state(State::Of(other))
    }

    pub(super) const fn empty(mut self, when: Empty) -> Self {
        self.empty = when;
        self
    }

    /// Its variable is read only where `svc_enable` is set too.
    pub(super) const fn service(mut self) -> Self {
        self.gate = Some("svc_enable");
        self.of("svc_enable")
    }

    pub(super) const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }
}
