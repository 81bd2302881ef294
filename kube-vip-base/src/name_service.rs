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

    let sources = sources("hosts");
    if !needs_modules(&sources) {
        return built_in_addresses(name);
    }

    let sources = sources.join(", ");
    match getent("ahosts", name) {
        Ok(Some(text)) => Ok(parse_addresses(&text)),
        Ok(None) => Err(io::Error::other(format!("no address found in {sources}"))),
        Err(cause) => built_in_addresses(name).map_err(|error| {
            io::Error::other(format!("{error}; asking all of {sources} needs getent: {cause}"))
        }),
    }
}

/// The primary group of a user whom only a module knows, such as LDAP.
pub fn group_from_modules(user: &str) -> Option<u32> {
    if !needs_modules(&sources("passwd")) {
        return None;
    }

    let entry = getent("passwd", user).ok()??;
    let group = entry.split(':').nth(3)?;
    group.parse().ok()
}

/// The sources of a database that the program may use itself, in the host's order.
pub fn built_in_sources(database: &str) -> Vec<String> {
    let mut sources = sources(database);
    if sources.is_empty() || needs_modules(&sources) {
        sources = BUILT_IN.map(String::from).into();
    }
    sources
}

fn built_in_addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|address| address.ip().to_canonical()).collect())
}

fn needs_modules(sources: &[String]) -> bool {
    sources.iter().any(|source| !BUILT_IN.contains(&source.as_str()))
}

fn sources(database: &str) -> Vec<String> {
    let bytes = std::fs::read("/etc/nsswitch.conf").unwrap_or_default();
    parse_sources(&String::from_utf8_lossy(&bytes), database)
}

/// Leaves out actions such as `[NOTFOUND=return]`; see nsswitch.conf(5).
fn parse_sources(text: &str, database: &str) -> Vec<String> {
    let mut entries = text.lines().filter_map(|line| line.split('#').next()?.split_once(':'));
    let Some((_, entry)) = entries.rfind(|(name, _)| name.trim() == database) else {
        return Vec::new();
    };

    let outside_brackets = entry.split(['[', ']']).step_by(2);
    outside_brackets.flat_map(str::split_whitespace).map(String::from).collect()
}

/// `getent ahosts` prints each address once for every socket type.
fn parse_addresses(text: &str) -> Vec<IpAddr> {
    let words = text.lines().filter_map(|line| line.split([' ', '%']).next());
    let mut addresses: Vec<IpAddr> = words.filter_map(|word| word.parse().ok()).collect();
    addresses.dedup();
    addresses.iter().map(IpAddr::to_canonical).collect()
}

/// `None` if the key is unknown.
fn getent(database: &str, key: &str) -> io::Result<Option<String>> {
    let mut command = Command::new("getent");
    command.args(["--", database, key]);
    run_lookup(&mut command, GETENT_TIMEOUT)
}

/// Runs a `getent` command, and kills it after `timeout`. Returns its output; `None` if the key is
/// unknown.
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
