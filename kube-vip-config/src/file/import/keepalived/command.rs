//! Converts a script's command line, and looks at what the script does.

use std::path::Path;

use anyhow::{Result, ensure};

use super::Context;
use crate::file::import::draft::Draft;
use crate::file::import::haproxy::Fate;
use crate::file::import::statement::Statement;

/// A script is copied into every group that uses it.
const MAX_COMMAND_BYTES: usize = 4096;

/// The user of scripts that name none, if it exists.
const DEFAULT_USER: &str = "keepalived_script";

pub(super) struct Script<'a> {
    statement: &'a Statement,
    /// The command line and the text files that it names, without comments and in lower case.
    code: String,
    is_unreadable: bool,
}

impl<'a> Script<'a> {
    pub(super) fn read(statement: &'a Statement, draft: &mut Draft<'_>) -> Result<Self> {
        let line = statement.word(1)?;
        ensure!(
            line.len() <= MAX_COMMAND_BYTES,
            statement.error(format!("longer than {MAX_COMMAND_BYTES} bytes"))
        );
        let mut script = Self { statement, code: line.to_lowercase(), is_unreadable: false };
        // The second word may follow an interpreter.
        let is_program = |(index, word): &(usize, &str)| {
            word.starts_with('/') && (*index == 0 || word.contains('.'))
        };
        for (_, path) in line.split_whitespace().take(2).enumerate().filter(is_program) {
            let files = draft.environment.glob(Path::new(path));
            let bytes = files.first().and_then(|it| draft.environment.read(it).ok());
            script.is_unreadable |=
                bytes.is_none() && !path.starts_with("/bin/") && !path.starts_with("/usr/bin/");
            draft.reserve(statement, bytes.as_ref().map_or(0, Vec::len) >> 12)?;
            let text =
                String::from_utf8_lossy(&bytes.filter(|it| !it.contains(&0)).unwrap_or_default())
                    .to_lowercase();
            script.code.extend(
                text.lines()
                    .filter(|it| !it.trim_start().starts_with('#'))
                    .flat_map(|it| ["\n", it]),
            );
        }
        Ok(script)
    }

    pub(super) fn names_haproxy(&self) -> bool {
        self.code.replace("/etc/haproxy/", "").contains("haproxy")
    }

    /// Whether it depends on an HAProxy that will be gone: on its process, or a port or page that was not imported.
    pub(super) fn needs_haproxy(&self, fate: &Fate) -> bool {
        let Fate::Replaced(ports) = fate else { return false };
        self.names_haproxy()
            || self.numbers().any(|number| ports.closed.contains(&number))
            || ports.closed_paths.iter().any(|path| self.code.contains(path))
    }

    /// Whether it may look for a listening socket that a backup host lacks.
    pub(super) fn looks_for_listener(&self, fate: &Fate) -> bool {
        /// Smaller numbers are taken for counts and exit codes.
        const FIRST_PORT: u16 = 20;

        let Fate::Replaced(ports) = fate else { return false };
        if ports.without_listener.is_empty() {
            return false;
        }
        if self.code.contains("/proc/net/tcp") {
            return true;
        }

        let mut words = self.code.split(|c: char| !c.is_ascii_alphanumeric());
        let lists_sockets = words.any(|word| matches!(word, "ss" | "netstat" | "lsof" | "fuser"));

        // A script without a port's number may use its name.
        let is_port_unknown = self.numbers().all(|number| number < FIRST_PORT);
        lists_sockets
            && (is_port_unknown
                || self.numbers().any(|number| ports.without_listener.contains(&number)))
    }

    fn numbers(&self) -> impl Iterator<Item = u16> {
        self.code.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok())
    }

    /// Whether some command applies one of the verbs to a daemon.
    pub(super) fn acts_on(&self, daemon: &str, verbs: &[&str]) -> bool {
        self.code.split(['\n', ';']).any(|line| {
            let words = line.split(|c: char| c.is_whitespace() || "`'\"()".contains(c));
            let words = Vec::from_iter(
                words.filter_map(|it| it.rsplit('/').next()).filter(|it| !it.is_empty()),
            );
            !matches!(words[..], ["echo" | "logger", ..])
                && words
                    .iter()
                    .any(|it| matches!(it.strip_prefix(daemon), Some("" | ".service" | ".pid")))
                && words.iter().any(|it| verbs.contains(it))
        })
    }

    /// The command line. `account` holds the user and group that the script itself names.
    pub(super) fn command(
        &self,
        account: &[String],
        context: Context<'_>,
        draft: &mut Draft<'_>,
    ) -> String {
        let (statement, text) = (self.statement, self.statement.peek(1));
        draft.has_commands = true;
        if self.acts_on("keepalived", &["stop", "restart", "kill", "killall", "pkill"]) {
            statement.report_breaking("it stops keepalived to move the VIP; let a tracked command without a weight fail instead");
        } else if self.is_unreadable {
            statement.differs("the script could not be read; it must not depend on the programs that kube-vip replaces");
        }
        // keepalived 1 ran scripts in a shell.
        let has_shell = text.split_whitespace().nth(1) == Some("-c") && text.contains("sh -c");
        let is_bash = text.contains("[[") || text.contains("/dev/tcp") || text.contains("&>");
        let needs_shell = is_bash
            || text.contains(['|', ';', '<', '>', '`', '$'])
            || text.contains("&&")
            || text.starts_with("exit ");
        let line = match needs_shell && !has_shell {
            true => shell_words::join([if is_bash { "bash" } else { "sh" }, "-c", text]),
            false => text.to_owned(),
        };
        let default = Vec::from_iter(
            draft.environment.group_of(DEFAULT_USER).map(|_| DEFAULT_USER.to_owned()),
        );
        let global = context.globals.script_user.map_or(&default[..], |it| &it.words[1..]);
        let account = if account.is_empty() { global } else { account };
        let Some(user) = account.first().filter(|it| *it != "root") else { return line };
        let primary = draft.environment.group_of(user).map(|it| it.to_string());
        if primary.is_none() {
            statement.differs(format!(
                "it runs as the user {}, which must exist first",
                crate::text::quote(user)
            ));
        }
        let group = account.get(1).or(primary.as_ref()).unwrap_or(user);
        shell_words::join(["setpriv", "--reuid", user, "--regid", group, "--init-groups"])
            + " "
            + &line
    }
}

/// The user and group of a block's `user` directive.
pub(super) fn account(block: &Statement) -> &[String] {
    block.child("user").inspect(|it| it.take_all()).map_or(&[], |it| &it.words[1..])
}
