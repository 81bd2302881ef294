//! Parses what a health check sends and expects.

use super::reader::Section;
use crate::config::{Pattern, Step};
use crate::text::quote;

const MAX_STEPS: usize = 64;
const MAX_BYTES: usize = 8192;

const STEP_KEYS: [&str; 5] = ["send", "sendHex", "expect", "expectRegex", "rejectRegex"];

/// Parses the send and expect steps of a health check: those listed under `steps`, or else the section's own keys as
/// the only step.
pub(super) fn read(section: &Section<'_>) -> Vec<Step> {
    let listed = section.sections("steps", &STEP_KEYS, MAX_STEPS);
    if !listed.is_empty()
        && let Some(key) = STEP_KEYS.iter().find(|key| section.has(key))
    {
        section.problem(key, "conflicts with `steps`; move it there");
    }

    let mut steps = Vec::new();
    for step in listed.iter().chain([section]) {
        if let Some(payload) = send_payload(step) {
            steps.push(Step::Send(payload));
        }
        if let Some(pattern) = pattern(step) {
            steps.push(Step::Expect(pattern));
        }
    }
    steps
}

/// The only one of `keys` that is set, and its text.
fn one_of<'k>(section: &Section<'_>, keys: &[&'k str]) -> Option<(&'k str, String)> {
    let mut values =
        keys.iter().flat_map(|key| section.strings(key).into_iter().map(|text| (*key, text)));
    let (key, text) = values.next()?;

    let has_second_value = values.next().is_some();
    if has_second_value || text.len() > MAX_BYTES {
        let message =
            format!("expected one string of up to {MAX_BYTES} bytes, in {}", keys.join(" or "));
        section.problem(key, message);
        return None;
    }
    Some((key, text))
}

/// The bytes that a health check step sends, from either `send` or `sendHex`.
fn send_payload(section: &Section<'_>) -> Option<Vec<u8>> {
    let (key, text) = one_of(section, &["send", "sendHex"])?;
    let bytes = if key == "send" { Some(text.into_bytes()) } else { from_hex(&text) };
    if bytes.is_none() {
        section.problem(key, "expected pairs of hexadecimal digits, in quotes");
    }
    bytes
}

/// Decodes pairs of hexadecimal digits, ignoring spaces. Returns `None` for another character or an odd number of
/// digits.
pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u32> =
        text.chars().filter(|c| *c != ' ').map(|c| c.to_digit(16)).collect::<Option<_>>()?;
    digits.chunks(2).map(|pair| Some((pair[0] * 16 + pair.get(1)?) as u8)).collect()
}

/// Parses what a step expects or rejects. `expect` is literal text; the other keys are regular expressions.
pub(super) fn pattern(section: &Section<'_>) -> Option<Pattern> {
    let (key, text) = one_of(section, &["expect", "expectRegex", "rejectRegex"])?;
    let regex = if key == "expect" { Pattern::escape(text.as_bytes()) } else { text };
    let pattern = Pattern { regex, is_forbidden: key == "rejectRegex" };
    if let Err(error) = pattern.compile() {
        section.problem(
            key,
            format!("{} is not a regular expression: {error}", quote(&pattern.regex)),
        );
    }
    Some(pattern)
}

fn expect(regex: &str) -> Step {
    Step::Expect(Pattern { regex: regex.to_owned(), is_forbidden: false })
}

/// Commands are RESP arrays, in which a password can hold any byte.
fn redis_command(words: &[&str]) -> Step {
    let items: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    Step::Send(format!("*{}\r\n{items}", words.len()).into_bytes())
}

/// The steps of a Redis check: log in if there is a password, ping, and verify the role if one is set.
pub(super) fn redis(section: &Section<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    if let Some((_, password)) = one_of(section, &["password"]) {
        let auth = match section.text("user") {
            Some(user) => redis_command(&["AUTH", &user.value, &password]),
            None => redis_command(&["AUTH", &password]),
        };
        steps.extend([auth, expect(r"^\+OK")]);
    }

    steps.extend([redis_command(&["PING"]), expect(r"\+PONG")]);

    if let Some(role) =
        section.choice("role", &[("master", "role:master"), ("replica", "role:slave")])
    {
        // Once the server has closed the connection, another role fails without a timeout.
        steps.extend([
            redis_command(&["INFO", "replication"]),
            redis_command(&["QUIT"]),
            expect(role),
        ]);
    }
    steps
}
