//! Parses `prometheusServer` and `healthCheckPort`.

use std::net::SocketAddr;

use super::reader::Section;
use crate::config::rules::MIN_HEALTH_PORT;
use crate::text::hosts::listen_address;
use crate::text::quote;

/// Parses `prometheusServer`, the address on which metrics are served, and reports an invalid one.
pub(super) fn prometheus_server(section: &Section<'_>) -> Option<SocketAddr> {
    let text = section.text("prometheusServer")?.value;
    let address = listen_address(&text);
    if address.is_none() {
        let message = format!(
            "{} is invalid: expected IP:PORT or :PORT, e.g. :2112, 127.0.0.1:2112 or [fd00::1]:2112",
            quote(&text)
        );
        section.problem("prometheusServer", message);
    }
    address
}

/// Parses `healthCheckPort`; 0 disables it, as in Go kube-vip. Reports a port that is too low, or that the `prometheus`
/// server uses.
pub(super) fn health_check_port(
    section: &Section<'_>,
    prometheus: Option<SocketAddr>,
) -> Option<u16> {
    let port = section.number("healthCheckPort", 0, u16::MAX.into()).filter(|port| *port > 0)?;

    if port < MIN_HEALTH_PORT {
        section.problem(
            "healthCheckPort",
            format!("{port} is too low: the minimum is {MIN_HEALTH_PORT}"),
        );
    }
    if prometheus.is_some_and(|server| u32::from(server.port()) == port) {
        let message = "conflicts with prometheusServer, which serves the same endpoints; change or \
                       remove it";
        section.problem("healthCheckPort", message);
    }

    u16::try_from(port).ok()
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    fn read(lines: &str) -> Result<(Option<String>, Option<u16>), String> {
        let text = format!(
            "localPeer: {{id: a, address: 10.0.0.1}}\nvip: 10.0.0.100\ninterface: eth0\n{lines}\n"
        );
        let config = Config::parse(&text, "f", "a").map_err(|error| error.to_string())?;
        Ok((config.prometheus_server.map(|it| it.to_string()), config.health_check_port))
    }

    #[test]
    fn http_endpoints_are_disabled_unless_configured() {
        assert_eq!(read(""), Ok((None, None)));
        assert_eq!(read("healthCheckPort: 0"), Ok((None, None)));
        assert_eq!(read("healthCheckPort: 1024"), Ok((None, Some(1024))));
        for (written, meant) in [
            (":2112", "[::]:2112"),
            ("127.0.0.1:80", "127.0.0.1:80"),
            ("[fd00::1]:2112", "[fd00::1]:2112"),
        ] {
            let found = read(&format!("prometheusServer: '{written}'"));
            assert_eq!(found, Ok((Some(meant.to_owned()), None)));
        }
        for (lines, said) in [
            (
                "prometheusServer: 2112",
                "\"2112\" is invalid: expected IP:PORT or :PORT, e.g. :2112",
            ),
            ("prometheusServer: ':0'", "\":0\" is invalid: expected IP:PORT or :PORT"),
            ("prometheusServer: 'localhost:2112'", "\"localhost:2112\" is invalid"),
            ("healthCheckPort: 1023", "1023 is too low: the minimum is 1024"),
            ("healthCheckPort: 65536", "is invalid: expected an integer from 0 to 65535"),
            (
                "healthCheckPort: 2112\nprometheusServer: ':2112'",
                "healthCheckPort: conflicts with prometheusServer",
            ),
        ] {
            let error = read(lines).unwrap_err();
            assert!(error.contains(said), "{lines}: {error}");
        }
    }
}
