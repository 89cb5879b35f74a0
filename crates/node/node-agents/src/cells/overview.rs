//! What a server relays to all its agents: the servers, and the nodes whose instances to avoid.
//!
//! Healthy nodes are left out, so the overview of a healthy mesh does not grow with it.

use std::collections::BTreeMap;
use std::sync::Arc;

use control_api::agent as pb;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use mesh_gossip::{CellId, Liveness, Peer, Peers, Position, Via};
use mesh_health::{Report, Reports, Verdict};
use model::NodeName;
use prost::Message;

use crate::cells::wire;

/// A further page starts once the hosts in one have reached this size.
const PAGE_BYTES: usize = 512 << 10;

/// Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Overview {
    pub(super) servers: Arc<[pb::RelayedServer]>,
    /// Two versions are compared in time proportional to the change.
    hosts: OrdMap<String, Arc<pb::Host>>,
}

/// The servers among `peers`, after `local`.
pub(super) fn servers<'a>(local: &'a Peer, peers: &'a Peers) -> Vec<&'a Peer> {
    let members = peers
        .iter()
        .filter(|it| it.via == Via::Gossip && !it.foreign);
    let others = members.filter(|peer| peer.metadata.identity.peer().is_some());
    std::iter::once(local).chain(others).collect()
}

pub(super) fn encode_server(server: &Peer) -> Option<pb::RelayedServer> {
    let [(_, identity), (_, state)] = server.metadata.encode().ok()?;
    let position = Position {
        generation: server.generation,
        incarnation: server.generation,
        cell: CellId::SERVERS,
    };
    let has_left = server.liveness == Liveness::Left;
    Some(pb::RelayedServer {
        node: Some(wire::encode_node(identity, position, has_left)),
        state,
        is_alive: server.liveness == Liveness::Alive,
    })
}

impl Overview {
    /// Replaces the hosts with those of `peers`, the `absent` agents, and the server `name` with its
    /// `verdicts`.
    pub(super) fn set_hosts(
        &mut self,
        name: &str,
        verdicts: &Reports,
        peers: &Peers,
        absent: &[NodeName],
    ) {
        let down = |name: &NodeName| pb::Host {
            name: name.to_string(),
            is_down: true,
            ..pb::Host::default()
        };
        let mut hosts = BTreeMap::from_iter(absent.iter().map(|it| (it.as_str(), down(it))));
        // A node that joined again under its name is listed beside its dead predecessor.
        let lost = peers
            .iter()
            .filter(|it| !it.foreign && it.liveness != Liveness::Alive);
        for peer in lost.chain(peers.alive()) {
            let name = peer.metadata.identity.name.as_str();
            let reports = peer.reports.clusters.iter();
            let reports = reports.map(|(key, received)| (key, &received.report));
            match host(name, peer.liveness != Liveness::Alive, reports) {
                Some(host) => hosts.insert(name, host),
                None => hosts.remove(name),
            };
        }
        hosts.remove(name);
        hosts.extend(host(name, false, verdicts.iter()).map(|host| (name, host)));

        let known = self.hosts.clone();
        for name in known.keys().filter(|it| !hosts.contains_key(it.as_str())) {
            self.hosts.remove(name);
        }
        for (name, host) in hosts {
            if known.get(name).is_none_or(|known| **known != host) {
                self.hosts.insert(name.to_owned(), Arc::new(host));
            }
        }
    }

    /// The updates for an agent that has `sent`, or that has nothing from this server.
    pub(super) fn updates_since(&self, sent: Option<&Self>) -> Vec<pb::RelayUpdate> {
        let (mut pages, mut bytes, nothing) = (Vec::new(), 0, Self::default());
        let mut page = pb::RelayUpdate {
            is_complete: sent.is_none(),
            ..pb::RelayUpdate::default()
        };
        let sent = sent.unwrap_or(&nothing);
        if !Arc::ptr_eq(&self.servers, &sent.servers) {
            page.servers = self.servers.to_vec();
        }
        for change in sent.hosts.diff(&self.hosts) {
            if bytes >= PAGE_BYTES {
                pages.push(std::mem::take(&mut page));
                bytes = 0;
            }
            match change {
                DiffItem::Add(_, host) | DiffItem::Update { new: (_, host), .. } => {
                    bytes += host.encoded_len();
                    page.hosts.push(pb::Host::clone(host));
                }
                DiffItem::Remove(name, _) => page.recovered.push(name.clone()),
            }
        }
        pages.extend(Some(page).filter(|it| *it != pb::RelayUpdate::default()));
        pages
    }
}

/// `None` if callers have nothing to avoid on this node.
fn host<'a>(
    name: &str,
    is_down: bool,
    reports: impl Iterator<Item = (&'a Arc<str>, &'a Report)>,
) -> Option<pb::Host> {
    let mut hosted = reports.filter(|(key, _)| wire::is_hosted(key)).peekable();
    hosted.peek()?;
    let is_failing = |report: &Report| report.verdicts.values().any(|it| *it == Verdict::Unhealthy);
    let failing = hosted.filter(|(_, report)| !is_down && is_failing(report));
    let reports = BTreeMap::from_iter(failing.map(|(key, it)| (key.to_string(), it.encode())));
    (is_down || !reports.is_empty()).then(|| pb::Host {
        name: name.to_owned(),
        is_down,
        reports,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview(before: &Overview, verdicts: &[(&str, Verdict)]) -> Overview {
        let report = |verdict| Report {
            verdicts: [(([10, 0, 0, 1], 80).into(), verdict)].into(),
            ..Report::default()
        };
        let verdicts = verdicts
            .iter()
            .map(|(key, it)| ((*key).into(), report(*it)));
        let mut next = before.clone();
        next.set_hosts("s1", &verdicts.collect(), &Peers::default(), &[]);
        next
    }

    #[test]
    fn only_failing_instances_are_relayed_and_only_once() {
        let (api, probed) = ("default/service:api", "default/web");
        let verdicts = [(api, Verdict::Healthy), (probed, Verdict::Unhealthy)];
        let healthy = overview(&Overview::default(), &verdicts);
        let first = healthy.updates_since(None);
        assert!(first[0].is_complete && first[0].hosts.is_empty());

        let failing = overview(&healthy, &[(api, Verdict::Unhealthy)]);
        let update = &failing.updates_since(Some(&healthy))[0];
        assert!(!update.is_complete && update.hosts[0].reports.contains_key(api));
        let same = overview(&failing, &[(api, Verdict::Unhealthy)]);
        assert_eq!(same.updates_since(Some(&failing)), []);
        assert_eq!(healthy.updates_since(Some(&failing))[0].recovered, ["s1"]);
    }

    #[test]
    fn many_hosts_take_several_pages() {
        let mut overview = Overview::default();
        for number in 0..3 {
            let name = number.to_string().repeat(PAGE_BYTES);
            let host = pb::Host {
                name: name.clone(),
                ..pb::Host::default()
            };
            overview.hosts.insert(name, Arc::new(host));
        }
        let pages = overview.updates_since(None);
        let shapes = pages.iter().map(|it| (it.is_complete, it.hosts.len()));
        assert!(shapes.eq([(true, 1), (false, 1), (false, 1)]));
    }
}
