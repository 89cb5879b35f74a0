//! The status for a user who may not read all config.
//!
//! The listeners and errors of other namespaces keep their place under another name, so that a
//! node's state still has its cause.

use control_api::{LOST_LOG_WARNING, REMOVED_WARNING, VOTER_WARNING, v1};
use mesh_report::scope::namespace_of;
use mesh_report::sites;
use model::reason::ConfigReason;

/// It has a namespace, so that `apply --wait` takes it for another writer's.
const HIDDEN_NAME: &str = "_shared/hidden";
const HIDDEN_ERROR: &str = "an error in another namespace (an administrator can see it)";
/// The subjects of the warnings that quote no config.
const NODE_WARNINGS: [&str; 7] = [
    LOST_LOG_WARNING,
    REMOVED_WARNING,
    VOTER_WARNING,
    sites::INBOUND,
    sites::SERVICE_PORT,
    "gossip",
    "readiness",
];

/// Removes what `node` shows of the namespaces that `may_read` refuses.
pub(super) fn restrict(node: &mut v1::NodeStatus, may_read: &impl Fn(&str) -> bool) {
    let is_visible = |name: &str| namespace_of(name).is_none_or(may_read);
    for listener in node.listeners.iter_mut().filter(|it| !is_visible(&it.name)) {
        HIDDEN_NAME.clone_into(&mut listener.name);
        if !listener.fault.is_empty() {
            HIDDEN_ERROR.clone_into(&mut listener.fault);
        }
    }
    // The original order would reveal something of the names.
    node.listeners
        .sort_by(|a, b| (&a.name, &a.bind).cmp(&(&b.name, &b.bind)));
    for refusal in &mut node.refused {
        // A refusal of the whole config has no kind.
        if let Some((kind, name)) = refusal.resource.split_once('/')
            && !is_visible(name)
        {
            *refusal = v1::Refusal {
                resource: format!("{kind}/{HIDDEN_NAME}"),
                fault: HIDDEN_ERROR.to_owned(),
                reason: ConfigReason::Other.code().to_owned(),
                cause: HIDDEN_ERROR.to_owned(),
                ..Default::default()
            };
        }
    }
    node.warnings.retain(|it| {
        NODE_WARNINGS.contains(&&*it.about) || owner(&it.about).is_some_and(is_visible)
    });
}

/// The name in `Kind/NAME` or `endpoint NAME/ID`.
fn owner(subject: &str) -> Option<&str> {
    let name = match subject.strip_prefix("endpoint ") {
        Some(endpoint) => endpoint.rsplit_once('/')?.0,
        None if subject.starts_with(char::is_uppercase) => subject.split_once('/')?.1,
        None => return None,
    };
    namespace_of(name).map(|_| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_and_the_teams_own_problems_are_readable() {
        let own = ["gossip", "VirtualHost/shop/web", "endpoint shop/web/1"];
        let others = [
            "VirtualHost/bank/web",
            "VirtualHost/shop",
            "endpoint bank/web/1",
            "endpoint shop/1",
            "name bank.test:80",
            "endpoints",
            "containers",
        ];
        let warning = |about: &&str| v1::Warning {
            about: (*about).to_owned(),
            fault: String::new(),
        };
        let refusal = |name: &str| v1::Refusal {
            resource: name.to_owned(),
            fault: name.to_owned(),
            cause: name.to_owned(),
            remedy: name.to_owned(),
            ..Default::default()
        };
        let refused = ["config", "Secret/shop/tls", "Secret/bank/tls"].map(refusal);
        let mut node = v1::NodeStatus {
            warnings: own.iter().chain(&others).map(warning).collect(),
            refused: refused.to_vec(),
            ..Default::default()
        };
        restrict(&mut node, &|namespace| namespace == "shop");
        assert_eq!(node.warnings, Vec::from_iter(own.iter().map(warning)));
        assert_eq!(node.refused[..2], refused[..2]);
        assert_eq!(node.refused[2].resource, "Secret/_shared/hidden");
        assert_eq!(node.refused[2].fault, HIDDEN_ERROR);
        assert!(!format!("{:?}", node.refused).contains("bank"));
    }
}
