//! Which of HAProxy's directives can be omitted, and which need HAProxy.

use super::proxy::Sections;
use crate::file::import::messages::Level::{Breaking, Different, NoEffect};
use crate::file::import::statement::{Effect, Statement};

/// The process, logs and tuning; and what acts only through a directive that is not listed.
const HARMLESS_DIRECTIVES: &str = "\
    global|frontend|listen|backend|userlist|mailers|cache|http-errors|ring|crt-store|resolvers|\
    log*|error-log-format|no|capture|declare|description|id|guid|enabled|stats|unique-id-format|\
    timeout|clitimeout|srvtimeout|contimeout|retries|redispatch|option redispatch|option forwardfor|\
    option tcpka|option clitcpka|option srvtcpka|fullconn|backlog|bind-process|\
    clitcpka-*|srvtcpka-*|acl|errorfile*|errorloc*|http-error|http-reuse|max-keep-alive-queue|\
    server-state-file-name|load-server-state-from-file|\
    mode|balance|default_backend|default-server|stick-table|stick store-request|http-check|tcp-check|\
    tcp-request inspect-delay|tcp-request content accept|tcp-request content capture|\
    option tcplog|option httplog|option httpslog|option dontlog*|option log*|option contstats|option socket-stats|\
    option splice-*|option tcp-smart-*|option independ*|option prefer-last-server|option allbackups|\
    option http-keep-alive|option http-no-delay|option http-ignore-probes|option accept-*|\
    option idle-close-on-response";

pub(super) const NO_CONNECTION_LIMIT_NOTE: &str = "connections are not limited";

pub(super) const LOG_FORMAT: &str =
    "the access log has kube-vip's format, and goes to standard output (the journal)";

pub(in crate::file::import) const KERNEL_TRADE_OFF: &str = "\
    with --kernel, no packet passes through the agent. With `natSource: vip` and `secretFile`, connections \
    outlast a failover, which a restart of the master's agent also causes. But connections are hashed instead of taking turns, and there are \
    no timeouts, queues or logs. The host's firewall no longer guards the ports: use `sourceRanges`";

/// What a client could notice, with the difference.
const DIFFERENCES: [(&str, &str); 8] = [
    ("retry-on", "only failures to connect are retried"),
    ("maxconn", NO_CONNECTION_LIMIT_NOTE),
    ("hash-*", "clients are hashed to other servers than before"),
    (
        "peers",
        "stick tables are not copied; without `balance leastconn`, all hosts give a new client the same server",
    ),
    ("option nolinger|option abortonclose", "a close or half-close is passed on as it is"),
    ("grace", "a stopping agent gives up its VIPs at once"),
    (
        "load-server-state-from-file global|load-server-state-from-file local",
        "servers that were disabled at run time get clients; use `kube-vip server disable`",
    ),
    ("email-alert", "no mail is sent; monitor with `prometheusServer`"),
];

/// The same, but only for a port that the kernel forwards.
const DIFFERENCES_IN_KERNEL: [(&str, &str); 3] = [
    (
        "timeout client|timeout server|timeout tunnel|timeout client-fin|timeout server-fin|clitimeout|srvtimeout",
        "idle connections stay open until the client or server ends them",
    ),
    (
        "timeout connect|contimeout|retries|redispatch|option redispatch",
        "a connection goes to another server after a second if one refuses it, and its affinity moves along; a \
         backup or a single server is not retried",
    ),
    (
        "option tcpka|option clitcpka|option srvtcpka",
        "no keepalives are sent, so firewalls may forget idle connections",
    ),
];

/// The same, but only in `mode http`.
const DIFFERENCES_IN_HTTP: [(&str, &str); 4] = [
    ("stats enable|stats uri|stats auth", "requests for the statistics page go to the servers"),
    ("option http-buffer-request", "a slow upload holds a connection to the server"),
    (
        "option httpclose|option forceclose|option http-server-close|option http-pretend-keepalive|\
         option http-tunnel|option http-use-*",
        "the client and server decide about keep-alive",
    ),
    ("errorfile*|errorloc*|http-error", "errors have kube-vip's own short text"),
];

/// These act on HTTP messages, and do nothing in `mode tcp`.
pub(super) const HTTP_ONLY_DIRECTIVES: &str = "\
    http-request|http-response|http-after-response|http-send-name-header|req*|rsp*|redirect|block|cookie|appsession|\
    dynamic-cookie-key|compression|monitor-uri|monitor|unique-id-header|use-fcgi-app|\
    option forwarded|option originalto|option checkcache|option http_proxy|option h1-*|\
    option http-restrict-req-hdr-names|option http-drop-*";

/// These need HAProxy in any mode, unless they are harmless.
const DIRECTIVES_NEEDING_HAPROXY: &str = "\
    use-server|tcp-request|tcp-response|filter|rate-limit|source|dispatch|transparent|option transparent|persist|\
    option persist|force-persist|ignore-persist|monitor-net|stick store-response";

pub(super) const HEALTH_CHECK_OPTIONS: &str = "\
    option httpchk|option tcp-check|option ssl-hello-chk|option smtpchk|option mysql-check|option pgsql-check|\
    option redis-check|option ldap-check|option spop-check|option external-check";

/// Whether kube-vip has no equivalent of a directive, so that HAProxy must stay.
pub(super) fn needs_haproxy(statement: &Statement, is_http: bool) -> bool {
    // Some forms of these directives are harmless, such as `tcp-request inspect-delay`.
    let is_unsupported =
        statement.is(DIRECTIVES_NEEDING_HAPROXY) && !statement.is(HARMLESS_DIRECTIVES);
    let acts_on_http = is_http && statement.is(HTTP_ONLY_DIRECTIVES);
    is_unsupported || acts_on_http
}

/// Tells how leaving out an HAProxy directive changes behaviour: a severity, and a note for the user. Returns `None`
/// for an unknown directive.
pub(in crate::file::import) fn effect(statement: &Statement) -> Effect {
    if statement.is("program|log-forward") {
        return Some((Breaking, "this ends with HAProxy; run it in another way"));
    }

    let has_global_limit = statement.is("global")
        && statement.children.iter().any(|child| child.is("maxconn|maxconnrate|maxsessrate"));
    if has_global_limit {
        return Some((Different, NO_CONNECTION_LIMIT_NOTE));
    }
    if let Some(text) = find_difference(&DIFFERENCES, statement) {
        return Some((Different, text));
    }

    // Any other known directive can be left out. That includes those for HTTP: in `mode tcp` they do nothing, and in
    // `mode http` the conversion has already reported their effect.
    let is_known = statement.is(HARMLESS_DIRECTIVES)
        || statement.is(HTTP_ONLY_DIRECTIVES)
        || statement.is(HEALTH_CHECK_OPTIONS)
        || find_difference(&DIFFERENCES_IN_HTTP, statement).is_some();
    is_known.then_some((NoEffect, ""))
}

pub(super) fn difference_in_kernel(statement: &Statement) -> Option<&'static str> {
    find_difference(&DIFFERENCES_IN_KERNEL, statement)
}

/// Warns the user of the ways in which kube-vip treats a port in HAProxy's `mode http` differently. `is_proxied` is
/// false if the kernel will balance the port.
pub(super) fn report_http(sections: Sections<'_, '_>, is_proxied: bool) {
    if !is_proxied {
        let text = "HTTP is balanced by connection instead of by request, and without error pages";
        sections.frontend.section.report_difference(text);
    } else if let Some(mode) = sections.statements().find(|line| line.is("mode http")) {
        mode.report_difference("clients must speak HTTP/1, malformed headers are refused, and unannounced trailers dropped");
    }

    for statement in sections.statements() {
        if let Some(text) = find_difference(&DIFFERENCES_IN_HTTP, statement) {
            statement.report_difference(text);
        }
    }
}

/// The note of the first row of `table` whose keywords match the statement.
fn find_difference(table: &[(&str, &'static str)], statement: &Statement) -> Option<&'static str> {
    table.iter().find(|(keywords, _)| statement.is(keywords)).map(|(_, text)| *text)
}
