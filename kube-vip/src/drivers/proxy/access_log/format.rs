//! Formats a record as `key=value` pairs or as JSON.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use jiff::Timestamp;

use super::Record;
use crate::config::LogFormat;

/// Longer texts are cut, so that a line fits into one atomic write.
const MAX_TEXT_BYTES: usize = 1024;

struct Line {
    text: String,
    is_json: bool,
}

/// Formats one access log line, as JSON or as `key=value` pairs. `total` is the duration of the connection or request.
pub(super) fn line(record: &Record, format: LogFormat, now: Timestamp, total: Duration) -> String {
    let mut line = Line { text: String::with_capacity(256), is_json: format == LogFormat::Json };

    line.write_plain("time", format_args!("{now:.3}"));
    line.write_quoted("proxy", &record.settings.name);
    line.write_plain("client", record.client);
    if let Some(server) = record.server {
        line.write_plain("server", server);
    }

    if let Some((method, target)) = record.request.as_deref() {
        line.write_quoted("method", method.as_str());
        // A target that is only a path can be written without building a string.
        match target.path_and_query() {
            Some(path) if target.authority().is_none() => {
                line.write_quoted("target", path.as_str());
            }
            _ => line.write_quoted("target", &target.to_string()),
        }
    }
    if let Some(status) = record.status {
        line.write_number("status", status.as_u16().into());
    }

    line.write_durations(record, total);
    line.write_number("bytes_in", record.bytes_in);
    line.write_number("bytes_out", record.bytes_out);
    line.write_number("retries", record.attempts.saturating_sub(1).into());
    line.write_plain("end", record.end.name());

    line.text.push_str(if line.is_json { "}\n" } else { "\n" });
    line.text
}

impl Line {
    /// Writes how long the client has waited for a place on a server, for the connection, and for the response, as far
    /// as it got, and then the `total`.
    fn write_durations(&mut self, record: &Record, total: Duration) {
        let steps = [
            ("queue_ms", record.assigned_after),
            ("connect_ms", record.connected_after),
            ("response_ms", record.answered_after),
        ];

        // The record's times count from the start, whereas each logged one counts from the end of the previous step.
        let mut step_start = Duration::ZERO;
        for (key, step_end) in steps {
            let Some(step_end) = step_end else { break };
            self.write_number(key, step_end.saturating_sub(step_start).as_millis() as u64);
            step_start = step_end;
        }
        self.write_number("total_ms", total.as_millis() as u64);
    }

    /// Starts a field: writes the separator from the previous field (or JSON's opening brace), the key, and the `:` or
    /// `=`.
    fn write_key(&mut self, key: &str) {
        let is_first = self.text.is_empty();
        if self.is_json {
            let separator = if is_first { "{" } else { "," };
            self.text.extend([separator, "\"", key, "\":"]);
        } else {
            let separator = if is_first { "" } else { " " };
            self.text.extend([separator, key, "="]);
        }
    }

    fn write_number(&mut self, key: &str, value: u64) {
        self.write_key(key);
        let _ = write!(self.text, "{value}");
    }

    /// Writes a field whose value needs no escaping. It is quoted only in JSON.
    fn write_plain(&mut self, key: &str, value: impl Display) {
        let quote = if self.is_json { "\"" } else { "" };
        self.write_key(key);
        let _ = write!(self.text, "{quote}{value}{quote}");
    }

    /// Writes a text in quotes, cut at [`MAX_TEXT_BYTES`]. Both formats use JSON's escapes, and write only printable
    /// ASCII.
    fn write_quoted(&mut self, key: &str, value: &str) {
        self.write_key(key);
        self.text.push('"');

        let max_length = self.text.len() + MAX_TEXT_BYTES;
        for character in value.chars() {
            if self.text.len() >= max_length {
                self.text.push_str("...");
                break;
            }

            match character {
                '"' | '\\' => self.text.extend(['\\', character]),
                ' '..='~' => self.text.push(character),
                _ => {
                    for unit in character.encode_utf16(&mut [0; 2]) {
                        let _ = write!(self.text, "\\u{unit:04x}");
                    }
                }
            }
        }
        self.text.push('"');
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hyper::{Method, StatusCode, Uri};

    use super::*;
    use crate::drivers::proxy::access_log::End;
    use crate::drivers::proxy::settings::Settings;

    fn record(name: &str, target: &str) -> Record {
        let client = "[::ffff:192.0.2.1]:4000".parse().unwrap();
        let mut record = Record::new(Arc::new(Settings::gateway(name)), client);
        record.request = Some(Box::new((Method::GET, target.parse::<Uri>().unwrap())));
        record
    }

    #[test]
    fn a_text_line_has_each_steps_own_time() {
        let mut record = record("web", "/a?b");
        record.server = Some("10.0.0.1:80".parse().unwrap());
        record.attempts = 2;
        record.assigned_after = Some(Duration::from_millis(1));
        record.connected_after = Some(Duration::from_millis(3));
        record.answered_after = Some(Duration::from_millis(7));
        record.status = Some(StatusCode::OK);
        record.bytes_out = 5;
        record.end = End::Done;

        assert_eq!(
            line(&record, LogFormat::Text, Timestamp::UNIX_EPOCH, Duration::from_millis(9)),
            "time=1970-01-01T00:00:00.000Z proxy=\"web\" client=192.0.2.1:4000 server=10.0.0.1:80 method=\"GET\" \
             target=\"/a?b\" status=200 queue_ms=1 connect_ms=2 response_ms=4 total_ms=9 bytes_in=0 bytes_out=5 \
             retries=1 end=done\n"
        );
    }

    #[test]
    fn foreign_text_stays_text() {
        let name = "a\" end=done\n\u{1b}[2J\\\u{1f600}";
        let target = format!("/{}", "é".repeat(9000));
        let line =
            line(&record(name, &target), LogFormat::Json, Timestamp::UNIX_EPOCH, Duration::ZERO);

        assert!(line.trim_end().bytes().all(|byte| matches!(byte, b' '..=b'~')), "{line}");
        assert!(line.len() < 2 * MAX_TEXT_BYTES);

        let fields: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(fields["proxy"], name);
        assert!(fields["target"].as_str().unwrap().ends_with("é..."));
    }
}
