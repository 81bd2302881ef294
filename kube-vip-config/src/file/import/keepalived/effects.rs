//! The effect of omitting one of keepalived's directives.

use crate::file::import::messages::Level;
use crate::file::import::messages::Level::{Breaking, Different, NoEffect};
use crate::file::import::statement::{Effect, Statement};

/// Settings of the daemon, its logs and its tuning, and definitions that nothing uses.
const HARMLESS_DIRECTIVES: &str = "\
    router_id|lvs_id|instance|notification_email*|smtp_server|smtp_connect_timeout|smtp_helo_name|no_email_faults|\
    no_checker_emails|enable_script_security|script_security|process_name*|vrrp_process_name|checker_*|use_pid_dir|\
    max_auto_priority|min_auto_priority_delay|vrrp_priority|vrrp_rt_priority|vrrp_no_swap|vrrp_rlimit*|\
    vrrp_cpu_affinity|vrrp_netlink_*|vrrp_rx_bufs_*|lvs_netlink_*|kernel_rx_buf_size|process_monitor_*|debug|\
    log_unknown_vrids|vrrp_skip_check_adv_addr|skip_check_adv_addr|vrrp_check_unicast_src|check_unicast_src|\
    vrrp_garp_*|vrrp_gna_*|vrrp_min_garp|garp_*|gna_*|vrrp_lower_prio_no_advert|lower_prio_no_advert|\
    vrrp_higher_prio_send_advert|higher_prio_send_advert|vrrp_iptables|vrrp_ipsets|nftables*|accept|\
    promote_secondaries|native_ipv6|linkbeat_*|default_interface|track_src_ip|vmac_xmit_base|include_check|\
    lvs_flush*|nat_mask|net_mask|ha_suspend|hashed|ip_family|sh-fallback|mh-fallback|alpha|omega|\
    hysteresis 0|quorum 0|quorum 1|inhibit_on_failure|sorry_server_inhibit|sorry_server_lvs_method|warmup|\
    log_all_failures|fast_recovery|http_protocol|enable_sni|tls_compliant|init_fail|fork_delay|\
    delay_loop|delay_before_retry|retry|nb_get_retry|connect_timeout|virtualhost|lvs_method|smtp_alert off|\
    smtp_alert false|vrrp_script|vrrp_track_process|vrrp_track_file|virtual_server_group";

/// What a client or an operator could notice, with the difference or the remedy.
const DIFFERENCES: &[(&str, Level, &str)] = &[
    (
        "use_vmac|use_ipvlan",
        Breaking,
        "VIPs use the interface's own MAC address; remove this on all hosts first",
    ),
    (
        "static_ipaddress|static_routes|static_rules",
        Breaking,
        "move these to the host's network configuration",
    ),
    (
        "virtual_rules",
        Breaking,
        "add them in `notifyMaster`, or to the host's network configuration",
    ),
    ("track_file|track_bfd", Breaking, "track a `command` instead"),
    ("DNS_CHECK|UDP_CHECK|FILE_CHECK|BFD_CHECK", Breaking, "use a `healthCheck` of type command"),
    (
        "notify_up|notify_down|quorum_up|quorum_down",
        Breaking,
        "no command runs when a backend changes; to move the VIP, use `track`",
    ),
    (
        "lvs_sync_daemon*",
        Different,
        "a failover ends open connections; to keep them, set `secretFile`, the peers and `natSource: vip`",
    ),
    ("smtp_alert*", Different, "no mail is sent; use `notify`"),
    (
        "enable_snmp*|enable_traps|snmp_socket|enable_dbus",
        Different,
        "monitor with `prometheusServer` instead",
    ),
    ("vrrp_startup_delay", Different, "the election starts as soon as the interface is up"),
    ("dynamic_interfaces", Different, "the agent starts only once its interfaces exist"),
    ("digest", Different, "only the status is checked; set `expect` to a part of the body"),
    ("persistence_granularity", Different, "each client address has its own affinity"),
    ("uthreshold|lthreshold", Different, "connections are not limited"),
    ("lvs_timeouts", Different, "TCP connections have no idle timeout; for UDP, set `udpIdle`"),
    ("quorum|hysteresis", Breaking, "the port is served as long as any backend is up"),
    ("misc_dynamic", Breaking, "an exit status cannot set a weight; let the command exit with 0"),
    ("no_accept", Breaking, "the host accepts packets for its VIPs; drop them in the firewall"),
    ("ops", Different, "datagrams from one port keep their backend"),
    ("bindto|bind_port|bind_if", Different, "checks come from the host's usual address"),
];

/// Tells how leaving out a keepalived directive changes behaviour: a severity, and a note for the user. Returns `None`
/// for an unknown directive.
pub(in crate::file::import) fn effect(statement: &Statement) -> Effect {
    let is_empty_block = statement.children.is_empty() && statement.is("static_*|virtual_rules");
    if statement.is(HARMLESS_DIRECTIVES) || is_empty_block {
        return Some((NoEffect, ""));
    }

    let (_, level, text) = DIFFERENCES.iter().find(|(keywords, ..)| statement.is(keywords))?;
    Some((*level, *text))
}
