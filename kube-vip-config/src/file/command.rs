//! Parses a command line.

use std::time::Duration;

use super::reader::Section;
use crate::config::vrrp::Command;
use crate::text::quote;

/// Parses the section's `command` key. Returns `None` after reporting that it is missing or invalid.
pub(super) fn read_required(section: &Section<'_>, timeout: Duration) -> Option<Command> {
    let text = section.required_text("command", "set a program and its arguments")?;
    parse(section, "command", &text.value, timeout)
}

/// Splits the command line `text` into a program and its arguments, with a shell's quoting but none of its expansions.
/// Returns `None` after reporting at `key` that it is empty or badly quoted, needs a shell, or has a relative path.
pub(super) fn parse(
    section: &Section<'_>,
    key: &str,
    text: &str,
    timeout: Duration,
) -> Option<Command> {
    let words = shell_words::split(text).unwrap_or_default();
    let remedy = match words.split_first() {
        None => "expected a program and its arguments, with balanced quotes",
        Some((_, arguments)) if arguments.iter().any(|word| is_shell_operator(word)) => {
            "no shell is used; write sh -c '…'"
        }
        Some((program, _)) if program.contains('/') && !program.starts_with('/') => {
            "expected an absolute path"
        }
        Some((program, arguments)) => {
            return Some(Command {
                program: program.clone(),
                arguments: arguments.to_vec(),
                timeout,
            });
        }
    };

    section.problem(key, format!("{} is invalid: {remedy}", quote(text)));
    None
}

fn is_shell_operator(word: &str) -> bool {
    ["|", "||", "&&", ";"].contains(&word) || word.starts_with(">/")
}
