//! Submits membership changes to the quorum's leader.

use kube_vip_quorum::node::{AdminClient, AdminCommand, AdminError};

/// Describes a membership change for the log.
pub(super) fn describe(command: &AdminCommand) -> String {
    match command {
        AdminCommand::Admit { host } => format!("add {host}"),
        AdminCommand::Remove { host } | AdminCommand::Retire { host } => format!("remove {host}"),
        _ => "update".to_owned(),
    }
}

/// Applies membership changes. Every agent submits them for its own configuration, so most find them already done.
pub(super) async fn change_hosts(client: AdminClient, changes: Vec<AdminCommand>) {
    for command in changes {
        let change = describe(&command);
        match client.give(command).await {
            Ok(()) => tracing::info!(change, "changed quorum membership"),
            Err(AdminError::Refused(reason)) => {
                tracing::info!(change, %reason, "skipped a quorum membership change");
            }
            Err(error) => {
                tracing::error!(
                    change, %error,
                    "failed to change quorum membership; retry with `kube-vip peers`"
                );
            }
        }
    }
}
