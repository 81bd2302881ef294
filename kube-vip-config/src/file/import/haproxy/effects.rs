//! Which of HAProxy's directives can be omitted, and which need HAProxy.

use crate::file::import::messages::Level::{Breaking, Different, NoEffect};
use crate::file::import::statement::{Effect, Statement};

/// The process, logs and tuning; and what acts only through a directive that is not listed.
const HARMLESS: &str = "\
    global|frontend|listen|backend|userlist|mailers|cache|http-errors|ring|crt-store|resolvers|\
    log*|error-log-format|no|capture|declare|description|id|guid|enabled|stats|unique-id-format|\
    timeout|fullconn|backlog|bind-process|\
    clitcpka-*|srvtcpka-*|acl|errorfile*|errorloc*|http-error|http-reuse|max-keep-alive-queue|\
    server-state-file-name|load-server-state-from-file|\
    mode|balance|default_backend|default-server|stick-table|stick store-request|http-check|tcp-check|\
    tcp-request inspect-delay|tcp-request content accept|tcp-request content capture|\
    option tcplog|option httplog|option httpslog|option dontlog*|option log*|option contstats|option socket-stats|\
    option splice-*|option tcp-smart-*|option independ*|option prefer-last-server|option allbackups|\
    option http-keep-alive|option http-no-delay|option http-ignore-probes|option accept-*|\
    option idle-close-on-response";

pub(super) const UNLIMITED: &str = "connections are not limited";

/// What a client could notice, with the difference.
const NOTICEABLE: [(&str, &str); 10] = [
    (
        "timeout client|timeout server|timeout tunnel|timeout client-fin|timeout server-fin|clitimeout|srvtimeout",
        "idle connections stay open until the client or server ends them",
    ),
    (
        "timeout connect|contimeout|retries|retry-on|redispatch|option redispatch",
        "a connection goes to another server if one refuses it (in the kernel, after a second) or is silent \
         (after up to 4 s), and its affinity moves along; a backup or a single server is not retried; this needs \
         eBPF or the TCP proxy, and `secretFile` for servers on another kube-vip host",
    ),
    ("maxconn", UNLIMITED),
    ("hash-*", "clients are hashed to other servers than before"),
    (
        "peers",
        "stick tables are not copied; in the kernel, `secretFile` lets hosts share session affinity",
    ),
    (
        "option tcpka|option clitcpka|option srvtcpka",
        "only the TCP proxy sends keepalives, so firewalls may forget other idle connections",
    ),
    ("option nolinger|option abortonclose", "a close or half-close is passed on as it is"),
    ("grace", "a stopping agent gives up its VIPs at once"),
    (
        "load-server-state-from-file global|load-server-state-from-file local",
        "servers that were disabled at run time get clients; set `drain`",
    ),
    ("email-alert", "no mail is sent; monitor with `prometheusServer`"),
];

/// The same, but only in `mode http`.
const NOTICEABLE_IN_HTTP: [(&str, &str); 3] = [
    ("stats enable|stats uri|stats auth", "requests for the statistics page go to the servers"),
    (
        "timeout http-*|option http-buffer-request",
        "slow and idle HTTP clients hold a connection to the server",
    ),
    (
        "option httpclose|option forceclose|option http-server-close|option http-pretend-keepalive|\
         option http-tunnel|option http-use-*",
        "the client and server decide about keep-alive",
    ),
];

/// These act on HTTP messages, and do nothing in `mode tcp`.
pub(super) const OF_HTTP: &str = "\
    http-request|http-response|http-after-response|http-send-name-header|req*|rsp*|redirect|block|cookie|appsession|\
    dynamic-cookie-key|compression|monitor-uri|monitor|unique-id-header|use-fcgi-app|option forwardfor|\
    option forwarded|option originalto|option checkcache|option http_proxy|option h1-*|\
    option http-restrict-req-hdr-names|option http-drop-*";

/// These need HAProxy in any mode, unless they are harmless.
const OF_ANY_MODE: &str = "\
    use-server|tcp-request|tcp-response|filter|rate-limit|source|dispatch|transparent|option transparent|persist|\
    option persist|force-persist|ignore-persist|monitor-net|stick store-response";

pub(super) const CHECKS: &str = "\
    option httpchk|option tcp-check|option ssl-hello-chk|option smtpchk|option mysql-check|option pgsql-check|\
    option redis-check|option ldap-check|option spop-check|option external-check";

pub(super) fn needs_haproxy(statement: &Statement, is_http: bool) -> bool {
    statement.is(OF_ANY_MODE) && !statement.is(HARMLESS) || is_http && statement.is(OF_HTTP)
}

pub(in crate::file::import) fn effect(statement: &Statement) -> Effect {
    if statement.is("program|log-forward") {
        return Some((Breaking, "this ends with HAProxy; run it in another way"));
    }
    if statement.is("global")
        && statement.children.iter().any(|child| child.is("maxconn|maxconnrate|maxsessrate"))
    {
        return Some((Different, UNLIMITED));
    }
    if let Some(text) = difference(&NOTICEABLE, statement) {
        return Some((Different, text));
    }

    let is_known = [HARMLESS, OF_HTTP, CHECKS].iter().any(|keywords| statement.is(keywords));
    (is_known || difference_in_http(statement).is_some()).then_some((NoEffect, ""))
}

pub(super) fn difference_in_http(statement: &Statement) -> Option<&'static str> {
    difference(&NOTICEABLE_IN_HTTP, statement)
}

fn difference(table: &[(&str, &'static str)], statement: &Statement) -> Option<&'static str> {
    table.iter().find(|(keywords, _)| statement.is(keywords)).map(|(_, text)| *text)
}
