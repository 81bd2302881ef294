//! Looks for local processes by name.

use std::path::Path;
use std::{fs, io};

use super::Outcome;
use crate::linux::descriptors::is_shortage;

/// `TASK_COMM_LEN`, less the NUL.
const MAX_NAME_BYTES: usize = 15;

/// Passes if at least `wanted` processes that match `name` run on this host.
pub(super) async fn check(name: String, wanted: u32) -> Outcome {
    let search = tokio::task::spawn_blocking(move || count(&name, wanted));
    match search.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(0) => Outcome::failed("no such process".to_owned()),
        Ok(count) if count < wanted => {
            Outcome::failed(format!("{count} of {wanted} processes run"))
        }
        Ok(_) => Outcome::Passed,
        Err(error) => Outcome::CouldNotRun(format!("failed to read /proc: {error}")),
    }
}

/// Counts the running processes that match `name`, up to `limit`. Fails if `/proc` cannot be listed, or this host runs
/// out of resources such as file descriptors.
fn count(name: &str, limit: u32) -> io::Result<u32> {
    let mut count = 0;
    for entry in fs::read_dir("/proc")?.flatten() {
        let is_process = entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        if !is_process {
            continue;
        }

        match has_name(&entry.path(), name) {
            Ok(true) => count += 1,
            Err(error) if is_shortage(&error) => return Err(error),
            // The process may have ended.
            Ok(false) | Err(_) => {}
        }
        if count == limit {
            break;
        }
    }
    Ok(count)
}

/// Whether the process with this `/proc` directory is called `wanted`. With a slash or a space,
/// `wanted` is the start of its command line.
fn has_name(process: &Path, wanted: &str) -> io::Result<bool> {
    if wanted.contains(['/', ' ']) {
        // The kernel ends each argument with a NUL.
        let command_line = fs::read_to_string(process.join("cmdline"))?.replace('\0', " ");
        return Ok(command_line.strip_prefix(wanted).is_some_and(|rest| rest.starts_with(' ')));
    }

    let stat = fs::read_to_string(process.join("stat"))?;
    // The format is `PID (NAME) STATE ...`, and the name may contain parentheses.
    let fields = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(") "));
    let Some((name, state)) = fields else { return Ok(false) };

    // The states are "zombie" and "dead". The kernel truncates long names.
    let has_exited = state.starts_with(['Z', 'X']);
    let has_wanted_name = name.bytes().eq(wanted.bytes().take(MAX_NAME_BYTES));
    Ok(has_wanted_name && !has_exited)
}
