//! Holds back new fields of Services and Authorizations while an older agent is running.
//!
//! The cluster version counts only servers. An older agent would keep the previous version of such
//! a resource, and so send a new port's calls to the default port, or miss a deny rule. New
//! Settings are held back too, because its instances would start without them, and so is a new
//! edition, or a team's entry, with which it would miss every later change of the Defaults. An
//! address in `to` and a withdrawn Cluster wait as well, because the agent would keep forwarding to
//! the previous target.

use mesh_gossip::{Liveness, Peers};
use model::{NodeName, Version};
use proxy_config::{Kind, ResourceId, newer_addresses, newer_than};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, Op};

/// The first version with agents. Gossip that claims an older one must not block every Service.
const AGENTS_SINCE: Version = Version { major: 0, minor: 2 };

/// The oldest live node.
pub(super) fn oldest(peers: &Peers) -> Option<(Version, &NodeName)> {
    let live = peers
        .iter()
        .filter(|it| !it.foreign && it.liveness == Liveness::Alive);
    let nodes = live.map(|it| &it.metadata.identity);
    let versions = nodes.filter_map(|it| {
        Some((
            it.version.parse::<Version>().ok()?.max(AGENTS_SINCE),
            &it.name,
        ))
    });
    versions.min()
}

/// An error for everything in `ops` that the oldest live node does not know.
pub(super) fn check(peers: &Peers, image: &Image, ops: &[Op]) -> Vec<Diagnostic> {
    let mut errors = Vec::new();
    let Some((version, node)) = oldest(peers) else {
        return errors;
    };
    for op in ops {
        let Op::Put(put) = op else { continue };
        let key = String::from_utf8_lossy(&put.key);
        let kind = ResourceId::from_key(&key).map(|it| it.kind);
        // If the agent already refuses the resource, holding back a change would protect nothing.
        let is_known = || {
            image
                .get(&put.key)
                .is_none_or(|it| newer_than(version, &key, it.value()).is_empty())
        };
        if matches!(
            kind,
            Some(Kind::Service | Kind::Authorization | Kind::Settings)
        ) && is_known()
        {
            errors.extend(newer_than(version, &key, &put.value));
        } else if kind == Some(Kind::Defaults) && is_known() {
            let newer = newer_than(version, &key, &put.value).into_iter();
            let waits = |path: &str| path == "edition" || path.starts_with("namespaces");
            errors.extend(newer.filter(|it| waits(&it.path)));
        } else if kind == Some(Kind::Cluster) && is_known() {
            let newer = newer_than(version, &key, &put.value).into_iter();
            errors.extend(newer.filter(|it| it.path.starts_with("withdrawn_namespaces")));
        } else if matches!(kind, Some(Kind::VirtualHost | Kind::Listener)) && is_known() {
            errors.extend(newer_addresses(version, &key, &put.value));
        }
    }
    for error in &mut errors {
        error.remedy = format!("upgrade or remove the node {node} first");
    }
    errors
}
