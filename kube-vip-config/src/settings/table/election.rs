//! Leader election settings.

use crate::settings::setting::{Group, Kind, State, number, setting, switch, text};

const TYPE: &str = "vip_leaderelectiontype";

const ETCD: State = State::Of(TYPE);

pub(super) const ELECTION: Group = Group {
    title: "Election",
    about: "Nodes elect a VIP's owner with a Kubernetes Lease. An owner keeps its VIPs during an \
     API outage, unless vip_strictlease is set.",
    settings: &[
        switch("vip_leaderelection")
            .flag("leaderElection")
            .key("enableLeaderElection")
            .does("Enable leader election; always on with --arp"),
        setting(TYPE, Kind::Word(&["kubernetes", "raft", "etcd", "vrrp"]), "kubernetes")
            .flag("leaderElectionType")
            .key("leaderElectionType")
            .does("Control plane election: kubernetes (a Lease), raft, etcd or vrrp; the last three need a separate agent for Services"),
        text("vip_leasename")
            .default("plndr-cp-lock")
            .flag("leaseName")
            .key("leaseName")
            .does("Name of the control plane's Lease, or NAMESPACE/NAME"),
        text("cp_namespace")
            .default("kube-system")
            .flag("namespace")
            .short('n')
            .key("namespace")
            .does("Lease namespace, if neither the Lease name nor the Pod sets one"),
        number("vip_leaseduration", "15")
            .flag("leaseDuration")
            .key("leaseDuration")
            .does("Seconds until a killed or frozen agent is replaced; a dead host on the link is replaced sooner")
            .history("5 before v1.1"),
        number("vip_renewdeadline", "10")
            .flag("leaseRenewDuration")
            .key("renewDeadline")
            .does("Twice the timeout of Lease requests, in seconds; an owner without a kernel fence releases the VIP then")
            .history("3 before v1.1"),
        number("vip_retryperiod", "2")
            .flag("leaseRetry")
            .key("retryPeriod")
            .does("Seconds between attempts to acquire or renew the Lease")
            .history("1 before v1.1"),
        setting("vip_failoverdelay", Kind::Number(0, 60), "3")
            .flag("failoverDelay")
            .key("failoverDelay")
            .does("Seconds that an owner may be silent if a failover would end connections; 0 replaces every owner within a second"),
        switch("vip_strictlease")
            .flag("strictLease")
            .key("strictLease")
            .does("Own a VIP only while its Lease is renewed; an API outage then withdraws it"),
        setting("vip_leaseannotations", Kind::Object, "")
            .key("leaseAnnotations")
            .does("Annotations for the control plane's Lease, as a JSON string map"),
        switch("vip_preserve_on_leadership_loss")
            .flag("preserveVipOnLeadershipLoss")
            .key("preserveVIPOnLeadershipLoss")
            .does("Keep the VIP on the interface until a new owner is known"),
        switch("vip_loseleadership")
            .flag("loseLeadership")
            .key("loseLeadership")
            .does("Release the VIP after a timeout, not at once, if the interface goes down"),
        number("vip_loseleadership_timeout_seconds", "30")
            .flag("loseLeadershiptTimeoutSeconds")
            .key("loseLeadershipTimeoutSeconds")
            .does("Timeout for --loseLeadership in seconds (the flag's typo is Go kube-vip's)")
            .option_of("vip_loseleadership"),
        text("etcdCACert")
            .no_variable()
            .flag("etcdCACert")
            .does("etcd CA certificate file")
            .state(ETCD),
        text("etcdCert")
            .no_variable()
            .flag("etcdCert")
            .does("etcd client certificate file")
            .state(ETCD),
        text("etcdKey").no_variable().flag("etcdKey").does("etcd client key file").state(ETCD),
        setting("etcdEndpoints", Kind::List, "")
            .no_variable()
            .flag("etcdEndpoints")
            .does("etcd endpoints, e.g. https://10.0.0.1:2379")
            .state(ETCD),
    ],
};

pub(super) const RAFT: Group = Group {
    title: "Raft election",
    about: "With --leaderElectionType raft, control plane nodes elect the owner themselves. Failover \
     takes 0.2 s and works while all API servers are down. Raft implies lb_enable.",
    settings: &[
        switch("vip_startleader")
            .flag("startAsLeader")
            .key("startAsLeader")
            .does("Bootstrap a new Raft cluster; set on the first node only")
            .option_of(TYPE),
        setting("vip_peers", Kind::List, "")
            .flag("remotePeers")
            .key("remotePeers")
            .does("Peers as NAME:ADDRESS[:PORT], in addition to discovered Nodes")
            .option_of(TYPE),
        setting("vip_peerport", Kind::Number(1, 65535), "10000")
            .flag("peerPort")
            .key("peerPort")
            .does("TCP and UDP port for traffic between agents, also without Raft; defaults to 10001 with svc_enable"),
        text("vip_statedir")
            .default("/var/lib/kube-vip")
            .flag("stateDir")
            .key("stateDir")
            .does("Directory for Raft state and the shared `secret` file")
            .option_of(TYPE),
        text("vip_secretname")
            .flag("secretName")
            .key("secretName")
            .does(
                "Secret (NAME or NAMESPACE/NAME) whose `secret` key initialises a missing \
                 secret file",
            )
            .option_of(TYPE),
        text("vip_secret")
            .key("secret")
            .does("Shared secret from `kube-vip secret`; overrides the file and --secretName")
            .option_of(TYPE)
            .secret(),
    ],
};

pub(super) const VRRP: Group = Group {
    title: "VRRP election",
    about: "With --leaderElectionType vrrp, a partition gives two owners.",
    settings: &[
        setting("vrrp_id", Kind::Number(1, 255), "51")
            .flag("vrrpId")
            .key("vrrpId")
            .does("Virtual router ID, unique on the link")
            .option_of(TYPE),
        setting("vrrp_priority", Kind::Number(1, 254), "100")
            .flag("vrrpPriority")
            .key("vrrpPriority")
            .does("The highest priority wins")
            .option_of(TYPE),
        setting("vrrp_interval", Kind::Duration, "1s")
            .flag("vrrpInterval")
            .key("vrrpInterval")
            .does("Advertisement interval")
            .option_of(TYPE),
        setting("vrrp_version", Kind::Word(&["2", "3"]), "2")
            .flag("vrrpVersion")
            .key("vrrpVersion")
            .does("Protocol version; IPv6 uses 3")
            .option_of(TYPE),
        setting("vrrp_password", Kind::Text, "")
            .flag("vrrpPassword")
            .key("vrrpPassword")
            .does("Version 2 password")
            .option_of(TYPE)
            .secret(),
        setting("vrrp_preempt", Kind::Bool, "true")
            .flag("vrrpPreempt")
            .key("vrrpPreempt")
            .does("Take over from a lower priority")
            .option_of(TYPE),
        setting("vrrp_peers", Kind::List, "")
            .flag("vrrpPeers")
            .key("vrrpPeers")
            .does("Unicast peers, instead of multicast")
            .option_of(TYPE),
    ],
};
