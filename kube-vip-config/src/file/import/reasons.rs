//! Why a directive is not imported.

pub(super) fn of(keyword: &str) -> &'static str {
    match keyword {
        "vrrp_sync_group" => {
            "the instances will fail over separately; put VIPs that must move together in one group"
        }
        "use_vmac" | "use_ipvlan" | "vmac_xmit_base" => "VIPs use the interface's own MAC address",
        "virtual_routes" | "virtual_rules" => "add them in `notifyMaster`",
        "static_ipaddress" | "static_routes" | "static_rules" => {
            "move them to the host's network configuration"
        }
        "user" | "script_user" => "commands run as root; check that this is safe",
        "vrrp_track_process" | "track_process" | "track_file" => "track a `command` instead",
        "vrrp_script" | "backend" | "virtual_server_group" => "nothing that was imported uses it",
        "lb_algo" | "lvs_sched" | "balance" => "connections are spread by weighted Maglev hashing",
        "lvs_sync_daemon" | "lvs_sync_daemon_interface" => {
            "set `secretFile` to replicate connections"
        }
        "MISC_CHECK" | "PING_CHECK" | "UDP_CHECK" | "DNS_CHECK" => {
            "backends can only be checked by TCP, HTTP or HTTPS"
        }
        "digest" | "regex" => "only the response's status is checked",
        "sorry_server" => "there are no backup servers",
        "timeout" | "maxconn" | "retries" => "connections are forwarded, not proxied",
        "global" => "it configures the HAProxy process",
        "stats" => "use `kube-vip status` or `prometheusServer`",
        _ if keyword.contains("garp") => "see `announceInterval`",
        _ if keyword.starts_with("smtp_") || keyword.starts_with("notification_email") => {
            "send mail from `notify`"
        }
        _ => "no equivalent",
    }
}
