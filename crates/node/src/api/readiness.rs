//! The rule behind `/ready`: whether a load balancer should send traffic to this node.
//!
//! The store's health is not part of it, because the proxy does not need the store.

use std::collections::BTreeSet;

use proxy_config::compiled::ResourceName;

/// The inputs of the readiness decision.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions<'a> {
    pub(crate) is_stopping: bool,
    pub(crate) is_member: bool,
    /// This node has an active config.
    pub(crate) has_config: bool,
    /// The local store or a peer has a config.
    pub(crate) mesh_has_config: bool,
    pub(crate) never_opened: &'a BTreeSet<ResourceName>,
}

impl Conditions<'_> {
    /// Why the node is not ready; `None` if it is.
    pub(crate) fn unready_reason(self) -> Option<String> {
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
