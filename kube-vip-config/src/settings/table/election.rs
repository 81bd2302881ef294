//! Who owns a virtual IP.

use crate::settings::setting::{Group, Kind, State, number, setting, switch, text};

/// The row that says which election it is.
const TYPE: &str = "vip_leaderelectiontype";

const ETCD: State = State::Of(TYPE);

pub(super) const ELECTION: Group = Group {
    title: "Election",
    about: "Hosts agree on the owner of a virtual IP by a Lease, an object of the Kubernetes API. \
            The owner renews it; when it cannot, another host takes over.",
    settings: &[
        switch("vip_leaderelection")
            .flag("leaderElection")
            .key("enableLeaderElection")
            .does("Elect one owner; with --arp this is always so"),
        setting(TYPE, Kind::Word(&["kubernetes", "raft", "etcd"]), "kubernetes")
            .flag("leaderElectionType")
            .key("leaderElectionType")
            .does("Where hosts agree: kubernetes (a Lease), raft (among themselves) or etcd"),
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
            .does("Namespace of Leases, if neither their name nor the Pod says one"),
        number("vip_leaseduration", "15")
            .flag("leaseDuration")
            .key("leaseDuration")
            .does("Seconds after which others take over from an owner that is silent")
            .history("5 before v1.1"),
        number("vip_renewdeadline", "10")
            .flag("leaseRenewDuration")
            .key("renewDeadline")
            .does("Seconds for which an owner that cannot renew keeps trying before it gives up")
            .history("3 before v1.1"),
        number("vip_retryperiod", "2")
            .flag("leaseRetry")
            .key("retryPeriod")
            .does("Seconds between two attempts to get or to renew the Lease")
            .history("1 before v1.1"),
        setting("vip_leaseannotations", Kind::Object, "")
            .key("leaseAnnotations")
            .does("Annotations for the control plane's Lease, as a JSON object of texts"),
        switch("vip_preserve_on_leadership_loss")
            .flag("preserveVipOnLeadershipLoss")
            .key("preserveVIPOnLeadershipLoss")
            .does("Keep the address on the interface until another host is known to own it"),
        switch("vip_loseleadership")
            .flag("loseLeadership")
            .key("loseLeadership")
            .does("Give the virtual IP up only when the interface stays down, not at once"),
        number("vip_loseleadership_timeout_seconds", "30")
            .flag("loseLeadershiptTimeoutSeconds")
            .key("loseLeadershipTimeoutSeconds")
            .does("Seconds for which the interface may be down before that; the flag is spelled so")
            .of("vip_loseleadership"),
        text("etcdCACert")
            .no_variable()
            .flag("etcdCACert")
            .does("File with the certificate that signed etcd's")
            .state(ETCD),
        text("etcdCert")
            .no_variable()
            .flag("etcdCert")
            .does("File with the certificate for etcd")
            .state(ETCD),
        text("etcdKey").no_variable().flag("etcdKey").does("File with its key").state(ETCD),
        setting("etcdEndpoints", Kind::List, "")
            .no_variable()
            .flag("etcdEndpoints")
            .does("Where etcd's servers are, like https://10.0.0.1:2379")
            .state(ETCD),
    ],
};

pub(super) const RAFT: Group = Group {
    title: "Election among the nodes themselves",
    about: "With --leaderElectionType raft the nodes of the control plane agree on the owner without \
            the API server: a lost one is replaced in a fifth of a second, and the virtual IP is held \
            and moves while no API server answers. Connections are then always spread over the API \
            servers, as by lb_enable.",
    settings: &[
        switch("vip_startleader")
            .flag("startAsLeader")
            .key("startAsLeader")
            .does("This node begins without others: true on the first node of a new cluster only")
            .of(TYPE),
        setting("vip_peers", Kind::List, "")
            .flag("remotePeers")
            .key("remotePeers")
            .does("Other nodes as NAME:ADDRESS or NAME:ADDRESS:PORT, besides those the API names")
            .of(TYPE),
        setting("vip_peerport", Kind::Number(1, 65535), "10000")
            .flag("peerPort")
            .key("peerPort")
            .does("TCP port on which nodes speak to each other; 10001 with svc_enable unless said"),
        text("vip_statedir")
            .default("/var/lib/kube-vip")
            .flag("stateDir")
            .key("stateDir")
            .does("Directory for what a node has promised; its file secret is what all nodes share")
            .of(TYPE),
        text("vip_secretname")
            .flag("secretName")
            .key("secretName")
            .does(
                "Where there is no such file: the Kubernetes Secret, NAME or NAMESPACE/NAME, that \
                   it is made of at the first start, by its key secret",
            )
            .of(TYPE),
        text("vip_secret")
            .key("secret")
            .does("The secret itself, as `kube-vip secret` prints it, instead of either")
            .of(TYPE)
            .secret(),
    ],
};
