//! Parses what a health check sends and expects.

use super::reader::Section;
use crate::config::{Pattern, Step};
use crate::text::quote;

const MAX_STEPS: usize = 64;
const MAX_BYTES: usize = 8192;

const STEP_KEYS: [&str; 5] = ["send", "sendHex", "expect", "expectRegex", "rejectRegex"];

/// Parses what a health check sends and expects, in order. Each entry of `steps` may send and then expect something.
/// For a single exchange, those keys may be in the check's own section instead; using both forms is an error.
pub(super) fn read(section: &Section<'_>) -> Vec<Step> {
    let step_sections = section.sections("steps", &STEP_KEYS, MAX_STEPS);
    if !step_sections.is_empty()
        && let Some(key) = STEP_KEYS.iter().find(|key| section.has(key))
    {
        section.problem(key, "conflicts with `steps`; move it there");
    }

    let mut steps = Vec::new();
    for exchange in step_sections.iter().chain([section]) {
        if let Some(payload) = send_payload(exchange) {
            steps.push(Step::Send(payload));
        }
        if let Some(pattern) = pattern(exchange) {
            steps.push(Step::Expect(pattern));
        }
    }
    steps
}

/// Reads the value of one of the mutually exclusive `keys`, and returns that key with it. Returns `None` if none is
/// set, and after reporting that there are several values or that the value is too long.
fn exclusive_value<'k>(section: &Section<'_>, keys: &[&'k str]) -> Option<(&'k str, String)> {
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
    let (key, text) = exclusive_value(section, &["send", "sendHex"])?;
    let bytes = if key == "send" { Some(text.into_bytes()) } else { from_hex(&text) };
    if bytes.is_none() {
        section.problem(key, "expected pairs of hexadecimal digits, in quotes");
    }
    bytes
}

/// Decodes pairs of hexadecimal digits, ignoring spaces. Returns `None` for another character or an odd number of
/// digits.
pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    let mut digits = Vec::new();
    for character in text.chars().filter(|character| *character != ' ') {
        digits.push(character.to_digit(16)? as u8);
    }

    let (pairs, unpaired) = digits.as_chunks::<2>();
    if !unpaired.is_empty() {
        return None;
    }
    Some(pairs.iter().map(|&[high, low]| high * 16 + low).collect())
}

/// Parses the pattern that a server's reply must match, or with `rejectRegex` must not match. `expect` is literal text;
/// the other keys are regular expressions. An invalid one is reported, but still returned.
pub(super) fn pattern(section: &Section<'_>) -> Option<Pattern> {
    let (key, text) = exclusive_value(section, &["expect", "expectRegex", "rejectRegex"])?;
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

/// The step that sends a Redis command. It is encoded as a RESP array of length-prefixed strings, so that a password
/// can hold any byte.
fn redis_command(words: &[&str]) -> Step {
    let items: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    Step::Send(format!("*{}\r\n{items}", words.len()).into_bytes())
}

/// The steps of a Redis check: log in if there is a password, ping, and verify the role if one is set.
pub(super) fn redis(section: &Section<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    if let Some((_, password)) = exclusive_value(section, &["password"]) {
        let auth = match section.text("user") {
            Some(user) => redis_command(&["AUTH", &user.value, &password]),
            None => redis_command(&["AUTH", &password]),
        };
        steps.extend([auth, expect(r"^\+OK")]);
    }

    steps.extend([redis_command(&["PING"]), expect(r"\+PONG")]);

    let info_lines_by_role = [("master", "role:master"), ("replica", "role:slave")];
    if let Some(info_line) = section.choice("role", &info_lines_by_role) {
        // `QUIT` makes the server close the connection, so a wrong role fails at once instead of at the timeout.
        steps.extend([
            redis_command(&["INFO", "replication"]),
            redis_command(&["QUIT"]),
            expect(info_line),
        ]);
    }
    steps
}
