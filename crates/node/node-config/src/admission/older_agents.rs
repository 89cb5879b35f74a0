//! Holds back new kinds and fields while an older agent is running.
//!
//! The cluster version counts only servers. An older agent would keep the previous version of such
//! a resource, and so miss every later change to it, a deny rule included.

use mesh_gossip::{Liveness, Peers};
use model::{CONFIG_PREFIX, NodeName, Version};
use proxy_config::newer_than;
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, Op};

/// The oldest live node.
pub(crate) fn oldest(peers: &Peers) -> Option<(Version, &NodeName)> {
    let live = peers
        .iter()
        .filter(|it| !it.foreign && it.liveness == Liveness::Alive);
    let nodes = live.map(|it| &it.metadata.identity);
    let versions = nodes.filter_map(|it| Some((it.version.parse().ok()?, &it.name)));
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
        // If the agent already refuses the resource, holding back a change would protect nothing.
        let is_known = || {
            image
                .get(&put.key)
                .is_none_or(|it| newer_than(version, &key, it.value()).is_empty())
        };
        if key.starts_with(CONFIG_PREFIX) && is_known() {
            errors.extend(newer_than(version, &key, &put.value));
        }
    }
    for error in &mut errors {
        error.remedy = format!("upgrade or remove the node {node} first");
    }
    errors
}
