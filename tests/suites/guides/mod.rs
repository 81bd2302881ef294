//! Follows the guides in `docs/guides/`: runs their commands with the lab's addresses, and compares the output.
//!
//! `deployment::documents` follows the control plane's guide, and `vrrp::import` the one for keepalived.

mod cluster;
mod hosts;
mod kubernetes;
mod platforms;
mod recipes;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{eventually, steps};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The guides' addresses and the lab's, in the order of replacement.
const ADDRESSES: [(&str, &str); 6] = [
    ("192.168.0.100", "10.77.0.100"),
    ("192.168.0.200", "10.77.0.100"),
    ("192.168.0.21", "10.77.0.11"),
    ("192.168.0.220", "10.77.0.120"),
    ("192.168.0.", "10.77.0.1"),
    ("10.0.0.1", "10.77.1.1"),
];

/// Commands that change nothing, and that a reader would repeat until they succeed.
const QUERIES: [&str; 4] = ["curl ", "kubectl get ", "kube-vip status", "kube-vip doctor"];

/// Where a guide's commands run.
trait Terminal {
    fn run(&mut self, command: &str) -> Result<String>;

    /// Runs the commands of a guide's section, and returns their output.
    fn follow(&mut self, guide: &str, heading: &str) -> Result<String> {
        let mut transcript = String::new();
        for step in steps(&format!("docs/guides/{guide}.md"), heading)? {
            let commands = split_commands(&with_lab_addresses(&step.commands));
            let is_query = |command: &String| QUERIES.iter().any(|query| command.contains(query));
            for (number, command) in (1..).zip(&commands) {
                let mut attempt = || {
                    let output = self.run(command)?;
                    if number == commands.len() {
                        expect_excerpt(&output, &step.output)?;
                    }
                    Ok(output)
                };
                let output = if is_query(command) {
                    eventually(TIMEOUT, command, attempt)
                } else {
                    attempt()
                };
                let output = output.with_context(|| format!("{guide}, {heading}"))?;
                println!("$ {command}\n{output}");
                transcript += &output;
            }
        }
        Ok(transcript)
    }
}

fn with_lab_addresses(text: &str) -> String {
    ADDRESSES.iter().fold(text.to_owned(), |text, (guide, lab)| text.replace(guide, lab))
}

/// Splits a code block into commands, each with its continuation lines and here-document.
fn split_commands(block: &str) -> Vec<String> {
    let mut commands: Vec<String> = Vec::new();
    let is_incomplete = |command: &str| {
        command.ends_with('\\') || command.contains("<<'END'") && !command.ends_with("\nEND")
    };
    for line in block.lines() {
        match commands.last_mut() {
            Some(last) if is_incomplete(last) => *last += &format!("\n{line}"),
            _ => commands.push(line.to_owned()),
        }
    }
    commands
}

/// Checks that the output has the excerpt's lines, in order. Spacing may differ, and so may words with a digit:
/// addresses, times and host names.
fn expect_excerpt(output: &str, excerpt: &str) -> Result<()> {
    fn pattern(line: &str) -> Vec<&str> {
        let varies = |word: &str| word.contains(|c: char| c.is_ascii_digit());
        line.split_whitespace().map(|word| if varies(word) { "0" } else { word }).collect()
    }
    let mut lines = output.lines();
    for expected in excerpt.lines() {
        ensure!(
            lines.any(|line| pattern(line) == pattern(expected)),
            "no {expected:?} in\n{output}"
        );
    }
    Ok(())
}

#[test]
fn an_excerpt_may_differ_only_in_numbers_and_spacing() {
    assert!(expect_excerpt("NAME IP\nweb   10.0.0.1\n", "web 192.168.0.1").is_ok());
    assert!(expect_excerpt("web <pending>\n", "web 192.168.0.1").is_err());
    assert!(expect_excerpt("a\nb\n", "b\na").is_err());
}
