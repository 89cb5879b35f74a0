//! The rule behind `/ready`: whether a load balancer should send traffic to this node.
//!
//! The store's health is not part of it, because the proxy does not need the store.
//!
//! A config reaches every node, so a node that cannot run it is unready only while enough others
//! can. Those are ready, and thus no config makes all nodes unready. The same holds for a node
//! that its network or its clock isolates.

use std::collections::BTreeSet;

use admin::Readiness;
use control_api::v1::{ConfigState, NodeStatus};
use node_base::state::active_config::ActiveConfig;
use node_base::state::phase::Phase;
use node_observe::status::handle::StatusHandle;
use proxy_config::compiled::ResourceName;

/// Decides whether this node is ready.
pub(crate) fn judge(status: &StatusHandle, active: &ActiveConfig, phase: Phase) -> Readiness {
    // It can reach no instance, and gets no further config.
    if status.is_leaving() {
        return Readiness::NotReady(
            "this node was removed from the mesh; stop it, or join again".to_owned(),
        );
    }
    // A server that lost its disk and founded an empty mesh must not get the old mesh's traffic.
    if let Some(warning) = status.mistaken_founding() {
        return Readiness::NotReady(warning.to_string());
    }
    let is_refusing = active.hold.is_some() || !active.compiled.rejected.is_empty();
    // The KeyPolicy of a new mesh serves no request.
    let (has_config, own) = (!active.is_blank(), active.revision().0);
    let is_withheld = !has_config && (is_refusing || status.is_waiting(active.revision()));
    let nodes = match is_withheld || !active.never_opened.is_empty() {
        true => status.mesh_status().nodes,
        false => Vec::new(),
    };
    let mut never_opened = active.never_opened.clone();
    never_opened.retain(|name| {
        let name = name.to_string();
        half_serve(
            nodes
                .iter()
                .filter(|node| node.listeners.iter().any(|it| it.name == name)),
            0,
        )
    });
    let conditions = Conditions {
        is_stopping: phase != Phase::Running,
        is_member: status.has_joined(),
        has_config,
        mesh_has_config: match is_withheld {
            true => half_serve(nodes.iter(), own),
            false => status.newest_revision().0 > own,
        },
        never_opened: &never_opened,
    };
    let isolation = || status.isolation().map(str::to_owned);
    match conditions.unready_reason().or_else(isolation) {
        Some(reason) => Readiness::NotReady(reason),
        None => Readiness::Ready {
            warning: status.store_error(),
        },
    }
}

/// Whether at least half of the live ones among `nodes` run a version after `revision`, with all
/// listeners open.
fn half_serve<'a>(nodes: impl Iterator<Item = &'a NodeStatus>, revision: u64) -> bool {
    let live =
        nodes.filter(|node| !matches!(node.state(), ConfigState::Down | ConfigState::Unspecified));
    let (serving, failing): (Vec<_>, Vec<_>) = live.partition(|node| {
        node.config_revision > revision && node.listeners.iter().all(|it| it.fault.is_empty())
    });
    !serving.is_empty() && serving.len() >= failing.len()
}

/// The inputs of the readiness decision.
#[derive(Debug, Clone, Copy)]
struct Conditions<'a> {
    is_stopping: bool,
    is_member: bool,
    /// This node has an active config that a user wrote.
    has_config: bool,
    /// There is a config that this node is about to apply, or that enough others serve.
    mesh_has_config: bool,
    /// The listeners that have never opened here, and that enough other nodes serve.
    never_opened: &'a BTreeSet<ResourceName>,
}

impl Conditions<'_> {
    /// Why the node is not ready; `None` if it is.
    fn unready_reason(self) -> Option<String> {
        if self.is_stopping {
            return Some("this node is stopping".to_owned());
        }
        if let Some(listener) = self.never_opened.first() {
            return Some(format!(
                "listener {listener} has never opened on this node; `skein status` shows the cause"
            ));
        }
        match (self.has_config, self.is_member, self.mesh_has_config) {
            (true, ..) | (false, true, false) => None,
            (false, false, _) => {
                Some("this node has not joined a mesh yet and has no config".to_owned())
            }
            (false, true, true) => Some("this node has not applied the config yet".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_not_ready_until_it_applies_the_mesh_config() {
        let never_opened = &BTreeSet::new();
        let joined = Conditions {
            is_stopping: false,
            is_member: true,
            has_config: false,
            mesh_has_config: true,
            never_opened,
        };
        assert!(joined.unready_reason().unwrap().contains("not applied"));
        let empty_mesh = Conditions {
            mesh_has_config: false,
            ..joined
        };
        assert_eq!(empty_mesh.unready_reason(), None);
        let without_store = Conditions {
            has_config: true,
            is_member: false,
            ..joined
        };
        assert_eq!(without_store.unready_reason(), None);
    }
}
