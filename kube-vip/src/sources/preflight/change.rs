//! Detects configuration changes that require a restart.

use crate::config::{Config, Election};

/// Checks that `new` can be applied at runtime. The error names the first setting that requires a restart.
pub(crate) fn check_change(new: &Config, old: &Config) -> anyhow::Result<()> {
    anyhow::ensure!(
        new.instance == old.instance,
        "instance: changing {:?} to {:?} requires a restart",
        old.instance,
        new.instance
    );
    anyhow::ensure!(
        old.election.can_become(&new.election),
        "election, quorum, insecurePeers: changing these, or adding or removing a secret, requires a restart"
    );
    anyhow::ensure!(
        new.features.host.has_privileged_commands == old.features.host.has_privileged_commands,
        "privilegedCommands: changing this requires a restart"
    );

    // With discovery, peers advertise their own addresses, so those may change.
    let has_fixed_quorum = matches!(&new.election, Election::Quorum(quorum) if !quorum.discovered);
    anyhow::ensure!(
        !has_fixed_quorum || new.local_peer == old.local_peer,
        "localPeer: changing a quorum member requires a restart"
    );

    let replicates_flows = new.election.vrrp().is_some_and(|vrrp| vrrp.secret.is_some());
    anyhow::ensure!(
        !replicates_flows || new.local_peer == old.local_peer,
        "localPeer: changing a host that replicates flows requires a restart"
    );

    anyhow::ensure!(
        !has_fixed_quorum || !has_moved_peer(new, old),
        "remotePeers: changing a quorum member's address or port requires a restart of that \
         host; the others then learn the new values from it"
    );

    check_limits(new, old)
}

/// Checks that the eBPF maps, which were sized for the limits of `old`, have room for the frontends and backends of
/// `new`.
fn check_limits(new: &Config, old: &Config) -> anyhow::Result<()> {
    for (what, new_limit, allocated) in [
        ("frontends", new.limits.frontends, old.limits.frontends),
        ("backends", new.limits.backends, old.limits.backends),
    ] {
        // A limit is at least twice the number of entries, to leave room for old and new ones during an update. A
        // reload is allowed without that margin, as long as the entries themselves fit. The error names the full limit,
        // which a restart allocates.
        let max_entries = new_limit / 2;
        anyhow::ensure!(
            max_entries <= allocated,
            "limits.{what}: the file needs {new_limit}, but {allocated} were allocated at startup; \
             raising the limit requires a restart"
        );
    }
    Ok(())
}

/// Whether a remote peer has kept its id, but not its addresses or port.
fn has_moved_peer(new: &Config, old: &Config) -> bool {
    new.remote_peers.iter().any(|peer| {
        let mut earlier = old.remote_peers.iter().filter(|before| before.id == peer.id);
        earlier.any(|before| before.addresses != peer.addresses || before.port != peer.port)
    })
}
