//! Converts a script's command line, and looks at what the script does.

use std::path::Path;

use anyhow::{Result, ensure};

use super::Context;
use crate::file::import::draft::Draft;
use crate::file::import::haproxy::HaproxyOutcome;
use crate::file::import::statement::Statement;

/// A script is copied into every group that uses it.
const MAX_COMMAND_BYTES: usize = 4096;

/// Searching this much of a script counts as one entry against the import's limit.
const FILE_BYTES_PER_ENTRY: usize = 4096;

/// The user of scripts that name none, if it exists.
const DEFAULT_USER: &str = "keepalived_script";

pub(super) struct Script<'a> {
    statement: &'a Statement,
    /// The command line and the text files that it names, without comments and in lower case.
    code: String,
    is_unreadable: bool,
}

impl<'a> Script<'a> {
    /// Collects the code that a keepalived script directive runs, so that it can be searched later: the command line,
    /// and the script files that its first two words name.
    pub(super) fn read(statement: &'a Statement, draft: &mut Draft<'_>) -> Result<Self> {
        let line = statement.take_word(1)?;
        ensure!(
            line.len() <= MAX_COMMAND_BYTES,
            statement.error(format!("longer than {MAX_COMMAND_BYTES} bytes"))
        );

        let mut script = Self { statement, code: line.to_lowercase(), is_unreadable: false };
        // The script is the second word if the first is an interpreter, as in `/bin/sh /etc/check.sh`.
        for (index, word) in line.split_whitespace().take(2).enumerate() {
            // A second word is taken for a script only if it has a dot, as a file extension does.
            let is_first_word = index == 0;
            let may_be_script = word.starts_with('/') && (is_first_word || word.contains('.'));
            if may_be_script {
                script.append_file(word, draft)?;
            }
        }
        Ok(script)
    }

    /// Appends the lines of the text file at `path` to `code`, in lower case and without comments. A binary file is
    /// skipped. A file that cannot be read sets `is_unreadable`, unless it is a system program.
    fn append_file(&mut self, path: &str, draft: &mut Draft<'_>) -> Result<()> {
        // `glob` lists only regular files, so a device or a pipe is never read.
        let files = draft.environment.glob(Path::new(path));
        let bytes = files.first().and_then(|file| draft.environment.read(file).ok());
        let is_system_program = path.starts_with("/bin/") || path.starts_with("/usr/bin/");
        if bytes.is_none() && !is_system_program {
            self.is_unreadable = true;
        }

        let bytes = bytes.unwrap_or_default();
        // The import fails if it grows too large. Searching a long script counts like generating several entries.
        draft.count_toward_limit(self.statement, bytes.len() / FILE_BYTES_PER_ENTRY)?;
        let is_binary = bytes.contains(&0);
        if is_binary {
            return Ok(());
        }

        let text = String::from_utf8_lossy(&bytes).to_lowercase();
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            self.code.push('\n');
            self.code.push_str(line);
        }
        Ok(())
    }

    /// Whether the script mentions HAProxy, other than in the path of its configuration directory.
    pub(super) fn mentions_haproxy(&self) -> bool {
        self.code.replace("/etc/haproxy/", "").contains("haproxy")
    }

    /// Whether the script will break because kube-vip replaces HAProxy: it names the program, or seems to fetch one of
    /// its statistics or monitoring pages.
    pub(super) fn breaks_without_haproxy(&self, outcome: &HaproxyOutcome) -> bool {
        let HaproxyOutcome::Replaced(changes) = outcome else { return false };
        self.mentions_haproxy()
            || self.possible_ports().any(|port| changes.status_page_ports.contains(&port))
            || changes.stats_page_paths.iter().any(|path| self.code.contains(path))
    }

    /// Whether the script seems to test for a listening socket that will be gone once kube-vip replaces HAProxy.
    ///
    /// HAProxy listens on every host. kube-vip has no socket for a port that the kernel balances, and listens on a VIP
    /// only while it owns that.
    pub(super) fn looks_for_listener(&self, outcome: &HaproxyOutcome) -> bool {
        /// Smaller numbers are taken for counts and exit codes.
        const FIRST_PORT: u16 = 20;

        let HaproxyOutcome::Replaced(changes) = outcome else { return false };
        if changes.without_listener.is_empty() {
            return false;
        }
        if self.code.contains("/proc/net/tcp") {
            return true;
        }

        let mut words = self.code.split(|c: char| !c.is_ascii_alphanumeric());
        let lists_sockets = words.any(|word| matches!(word, "ss" | "netstat" | "lsof" | "fuser"));

        // A script that has no port number may name the port by its service name, so it could mean any port.
        let is_port_unknown = self.possible_ports().all(|number| number < FIRST_PORT);
        let names_affected_port =
            self.possible_ports().any(|number| changes.without_listener.contains(&number));
        lists_sockets && (is_port_unknown || names_affected_port)
    }

    /// Every number in the script that could be a port.
    fn possible_ports(&self) -> impl Iterator<Item = u16> {
        self.code.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok())
    }

    /// Guesses whether the script controls a daemon: whether one of its commands names both the daemon and one of the
    /// `verbs`, as `systemctl stop keepalived` does. Commands that only print a message do not count.
    pub(super) fn acts_on(&self, daemon: &str, verbs: &[&str]) -> bool {
        for command in self.code.split(['\n', ';']) {
            let words = command_words(command);
            let only_prints = matches!(words[..], ["echo" | "logger", ..]);
            let names_daemon = words.iter().any(|word| is_name_of_daemon(word, daemon));
            let has_verb = words.iter().any(|word| verbs.contains(word));

            if !only_prints && names_daemon && has_verb {
                return true;
            }
        }
        false
    }

    /// Converts a keepalived script to a command line for kube-vip, under `setpriv` unless it runs as root. Also
    /// records in the draft that there are commands, and warns about what may break the script.
    ///
    /// `own_account` holds the user and group that are configured for this script, if any.
    pub(super) fn convert(
        &self,
        own_account: &[String],
        context: Context<'_>,
        draft: &mut Draft<'_>,
    ) -> String {
        draft.has_commands = true;
        self.report_risks();
        let line = wrap_in_shell(self.statement.peek(1));

        // Without an account of its own, a script runs as the global `script_user USER [GROUP]`, or else as
        // keepalived's default user if that exists.
        let has_default_user = draft.environment.group_of(DEFAULT_USER).is_some();
        let default_account =
            if has_default_user { vec![DEFAULT_USER.to_owned()] } else { Vec::new() };
        let global_account = match context.globals.script_user {
            Some(directive) => &directive.words[1..],
            None => &default_account[..],
        };
        let account = if own_account.is_empty() { global_account } else { own_account };

        self.wrap_in_setpriv(line, account, draft)
    }

    /// Warns if the script stops keepalived, which will no longer run, or if its file could not be read to find out.
    fn report_risks(&self) {
        let statement = self.statement;
        if self.acts_on("keepalived", &["stop", "restart", "kill", "killall", "pkill"]) {
            statement.report_breaking("it stops keepalived to move the VIP; let a tracked command without a weight fail instead");
        } else if self.is_unreadable {
            statement.report_difference("the script could not be read; it must not depend on the programs that kube-vip replaces");
        }
    }

    /// Makes a command line run as `account`, which is `[USER]` or `[USER, GROUP]`, unless that is empty or root. Warns
    /// if the user does not exist on this host.
    fn wrap_in_setpriv(&self, line: String, account: &[String], draft: &Draft<'_>) -> String {
        let Some(user) = account.first().filter(|user| *user != "root") else { return line };

        let primary_group = draft.environment.group_of(user).map(|id| id.to_string());
        if primary_group.is_none() {
            self.statement.report_difference(format!(
                "it runs as the user {}, which must exist first",
                crate::text::quote(user)
            ));
        }

        // If no group is known, assume one with the user's name.
        let explicit_group = account.get(1);
        let group = explicit_group.or(primary_group.as_ref()).unwrap_or(user);
        let setpriv =
            shell_words::join(["setpriv", "--reuid", user, "--regid", group, "--init-groups"]);
        format!("{setpriv} {line}")
    }
}

/// Splits a shell command at blanks, quotes and parentheses, and reduces each path to its last component.
fn command_words(command: &str) -> Vec<&str> {
    command
        .split(|c: char| c.is_whitespace() || "`'\"()".contains(c))
        .filter_map(|word| word.rsplit('/').next())
        .filter(|word| !word.is_empty())
        .collect()
}

/// Whether `word` is the daemon's name, its systemd unit or its PID file.
fn is_name_of_daemon(word: &str, daemon: &str) -> bool {
    matches!(word.strip_prefix(daemon), Some("" | ".service" | ".pid"))
}

/// Wraps a command line that uses shell syntax in `sh -c` or `bash -c`, unless it starts a shell already. keepalived 1
/// ran scripts in a shell, but kube-vip does not.
fn wrap_in_shell(text: &str) -> String {
    let already_runs_shell = text.split_whitespace().nth(1) == Some("-c") && text.contains("sh -c");
    let needs_bash = text.contains("[[") || text.contains("/dev/tcp") || text.contains("&>");
    let needs_shell = needs_bash
        || text.contains(['|', ';', '<', '>', '`', '$'])
        || text.contains("&&")
        || text.starts_with("exit ");
    if already_runs_shell || !needs_shell {
        return text.to_owned();
    }

    let shell = if needs_bash { "bash" } else { "sh" };
    shell_words::join([shell, "-c", text])
}

/// The words after a block's `user` directive, `USER [GROUP]`, which it marks as imported. Empty if there is none.
pub(super) fn take_user_and_group(block: &Statement) -> &[String] {
    let Some(directive) = block.take_child("user") else { return &[] };
    directive.mark_imported();
    &directive.words[1..]
}
