//! Logging to standard error, as text or JSON.

use std::io::{self, IsTerminal, Write};

use anyhow::Context;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable lines
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Initializes logging, including records from libraries that use the `log` crate.
///
/// `level` overrides `RUST_LOG`. The default is `info`.
///
/// # Errors
/// The level is invalid, or logging is already initialized.
pub fn init(format: Format, level: Option<&str>) -> anyhow::Result<()> {
    let from_environment = std::env::var("RUST_LOG").ok().filter(|level| !level.is_empty());
    let filter = match (level, from_environment) {
        (Some(level), _) => filter(level)?,
        (None, Some(level)) => filter(&level).context("RUST_LOG")?,
        (None, None) => filter("info")?,
    };

    // Ignore write errors: reporting them on a broken standard error would panic.
    let builder = fmt()
        .with_env_filter(filter)
        .with_writer(|| OneLine(io::stderr()))
        .log_internal_errors(false);

    let result = match format {
        Format::Text => builder.compact().with_ansi(io::stderr().is_terminal()).finish().try_init(),
        Format::Json => builder.json().flatten_event(true).finish().try_init(),
    };
    result.context("failed to initialize logging")
}

/// Escapes line breaks in each record, to prevent log injection.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    /// Writes a log record with its inner line breaks escaped, so that it stays on one line. `record` must be complete,
    /// including its trailing newline.
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let line = record.strip_suffix(b"\n").unwrap_or(record);
        let has_line_break = line.iter().any(|byte| matches!(byte, b'\n' | b'\r'));
        if !has_line_break {
            self.0.write_all(record)?;
            return Ok(record.len());
        }

        let mut escaped = Vec::new();
        for &byte in line {
            match byte {
                b'\n' => escaped.extend_from_slice(b"\\n"),
                b'\r' => escaped.extend_from_slice(b"\\r"),
                _ => escaped.push(byte),
            }
        }
        if record.ends_with(b"\n") {
            escaped.push(b'\n');
        }
        self.0.write_all(&escaped)?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Parses a level, or directives like `info,kube_vip::election=debug`. Noisy libraries are silenced unless a directive
/// names them.
fn filter(text: &str) -> anyhow::Result<EnvFilter> {
    // Raft internals are opt-in (`info,openraft=debug`). Watch and request errors are already logged by their
    // callers. Lost netlink events only cause another dump.
    const QUIET_LIBRARIES: &str =
        "openraft=off,kube_runtime=off,kube_client::client::builder=off,netlink_proto=error,";

    check_levels(text)?;

    let defaults = if text == "off" { "" } else { QUIET_LIBRARIES };
    EnvFilter::builder()
        .parse(format!("{defaults}{text}"))
        .with_context(|| format!("invalid log level {text:?}"))
}

/// Fails if a directive that is a bare word is no log level. `EnvFilter` would read a mistyped level as a module's
/// name, and silence all other modules.
fn check_levels(text: &str) -> anyhow::Result<()> {
    for directive in text.split(',').filter(|directive| !directive.contains(['=', '['])) {
        let level = directive.trim();
        if level.is_empty() || level.parse::<LevelFilter>().is_err() {
            anyhow::bail!(
                "invalid log level {directive:?}: expected error, warn, info, debug or trace"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_level_does_not_silence_the_log() {
        for good in ["info", "DEBUG", "warn,kube_vip::config=trace", "off"] {
            assert!(filter(good).is_ok(), "{good}");
        }
        for bad in ["inof", "info,kube_vip", "kube_vip=loud", ""] {
            assert!(filter(bad).is_err(), "{bad}");
        }
        let error = filter("inof").unwrap_err().to_string();
        assert_eq!(error, "invalid log level \"inof\": expected error, warn, info, debug or trace");
    }

    #[test]
    fn user_text_cannot_forge_a_line() {
        let mut written = Vec::new();
        for record in ["plain\n", "name=a\nERROR forged\r\n"] {
            OneLine(&mut written).write_all(record.as_bytes()).unwrap();
        }
        assert_eq!(String::from_utf8(written).unwrap(), "plain\nname=a\\nERROR forged\\r\n");
    }
}
