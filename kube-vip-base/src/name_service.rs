//! Looks up hosts and users as `/etc/nsswitch.conf` says, without loading the host's libraries. Blocks.
//!
//! A static program crashes in an NSS module of another glibc. Where the host uses one, its own `getent` asks it.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The sources that glibc has built in since 2.34.
const BUILT_IN: [&str; 2] = ["files", "dns"];

/// The exit status of `getent` for an unknown key; see getent(1).
const NOT_FOUND: i32 = 2;

/// A module may wait for its daemon for ever. This allows for two silent name servers; see resolv.conf(5).
const GETENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The addresses of a host name or IP literal, in the order of preference.
///
/// # Errors
///
/// The name is unknown, or no source has answered.
pub fn host_addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }

    // This static program cannot load NSS modules. If `/etc/nsswitch.conf` names one, the host's `getent` asks it.
    let sources = configured_sources("hosts");
    if !needs_shared_library(&sources) {
        return built_in_addresses(name);
    }

    let sources = sources.join(", ");
    match getent("ahosts", name) {
        Ok(Some(text)) => Ok(parse_addresses(&text)),
        Ok(None) => Err(io::Error::other(format!("no address found in {sources}"))),
        // If `getent` is missing or fails, the sources that glibc has built in may still know the name.
        Err(getent_error) => built_in_addresses(name).map_err(|error| {
            io::Error::other(format!(
                "{error}; asking all of {sources} needs getent: {getent_error}"
            ))
        }),
    }
}

/// Looks up the primary group ID of a user whom only an NSS module such as LDAP knows. Returns `None` if the host uses
/// no such module, or the lookup fails.
pub fn group_from_modules(user: &str) -> Option<u32> {
    const GID_FIELD: usize = 3;

    if !needs_shared_library(&configured_sources("passwd")) {
        return None;
    }

    // An entry has the form `name:password:UID:GID:...`.
    let Ok(Some(entry)) = getent("passwd", user) else { return None };
    let group = entry.split(':').nth(GID_FIELD)?;
    group.parse().ok()
}

/// The NSS sources, such as `files` and `dns`, in which this static program can look up a database such as `hosts`.
///
/// These are the sources in `/etc/nsswitch.conf`, in its order, if glibc has all of them built in. If the file lists
/// none, or one that needs a shared library, the result is the full list of built-in sources.
pub fn built_in_sources(database: &str) -> Vec<String> {
    let mut sources = configured_sources(database);
    if sources.is_empty() || needs_shared_library(&sources) {
        sources = BUILT_IN.map(String::from).into();
    }
    sources
}

fn built_in_addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|address| address.ip().to_canonical()).collect())
}

fn needs_shared_library(sources: &[String]) -> bool {
    sources.iter().any(|source| !BUILT_IN.contains(&source.as_str()))
}

fn configured_sources(database: &str) -> Vec<String> {
    let bytes = std::fs::read("/etc/nsswitch.conf").unwrap_or_default();
    parse_sources(&String::from_utf8_lossy(&bytes), database)
}

/// Returns the sources that the text of an `nsswitch.conf` lists for `database`, such as `files` and `dns` for `hosts`.
/// The last line for the database counts. Actions such as `[NOTFOUND=return]` are left out; see nsswitch.conf(5).
fn parse_sources(text: &str, database: &str) -> Vec<String> {
    let without_comments = text.lines().filter_map(|line| line.split('#').next());
    let mut entries = without_comments.filter_map(|line| line.split_once(':'));
    let Some((_, entry)) = entries.rfind(|(name, _)| name.trim() == database) else {
        return Vec::new();
    };

    // After splitting at both brackets, every second piece lies outside them.
    let outside_brackets = entry.split(['[', ']']).step_by(2);
    outside_brackets.flat_map(str::split_whitespace).map(String::from).collect()
}

/// Parses the output of `getent ahosts`, whose lines start with an address and perhaps a `%zone`. It prints each
/// address once for every socket type, so repeats are removed.
fn parse_addresses(text: &str) -> Vec<IpAddr> {
    let first_words = text.lines().filter_map(|line| line.split([' ', '%']).next());
    let mut addresses: Vec<IpAddr> = first_words.filter_map(|word| word.parse().ok()).collect();
    addresses.dedup();
    addresses.iter().map(IpAddr::to_canonical).collect()
}

/// Runs `getent` to look up `key` in an NSS database. Returns its output, or `None` if the key is unknown.
fn getent(database: &str, key: &str) -> io::Result<Option<String>> {
    let mut command = Command::new("getent");
    command.args(["--", database, key]);
    run_lookup(&mut command, GETENT_TIMEOUT)
}

/// Runs a `getent` command, and kills it after `timeout`. Returns its output, or `None` if its exit status says that
/// the key is unknown.
fn run_lookup(command: &mut Command, timeout: Duration) -> io::Result<Option<String>> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn()?;

    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > timeout {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        // Poll often at first, and less often the longer the command runs.
        sleep(started.elapsed() / 4 + Duration::from_millis(1));
    }

    let output = child.wait_with_output()?;
    match output.status.code() {
        Some(0) => Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned())),
        Some(NOT_FOUND) => Ok(None),
        _ => Err(io::Error::other(output.status.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_exclude_actions_and_comments() {
        let text = "#hosts: nis\r\n hosts :\tfiles mdns4_minimal [ NOTFOUND=return ]dns # wins\r\n";

        assert_eq!(parse_sources(text, "hosts"), ["files", "mdns4_minimal", "dns"]);
        assert!(parse_sources(text, "passwd").is_empty());
    }

    #[test]
    fn a_lookup_that_hangs_times_out() {
        let result = run_lookup(Command::new("sleep").arg("60"), Duration::from_millis(20));

        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn each_address_counts_once() {
        let text =
            "fd00::2         STREAM pi.local\nfd00::2         DGRAM\n10.0.0.2        STREAM\n";
        let addresses: Vec<String> = parse_addresses(text).iter().map(IpAddr::to_string).collect();

        assert_eq!(addresses, ["fd00::2", "10.0.0.2"]);
    }
}
