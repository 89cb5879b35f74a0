//! Keeps a writer who is limited to a namespace inside it, and Listeners off the nodes' own ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use mesh_gossip::Identity;
use node_base::options::services::SERVICE_PORT;
use proxy_config::resource::{ListenerProtocol, ListenerSpec, Spec};
use proxy_config::{Bind, Boundary, DEFAULT_NAMESPACE, Kind, Resource, Validated};
use proxy_syntax::Diagnostic;
use store_mvcc::{Caller, Image};

use crate::history::{Access, ChangeRequest, Delivery};
use crate::staging::record;

/// The errors of a change from `before` to `after`.
pub(crate) fn check(
    image: &Image,
    request: &ChangeRequest,
    [before, after]: [&Validated; 2],
    nodes: &[&Identity],
) -> Vec<Diagnostic> {
    let ids = after.resources().changed_since(before.resources());
    let versions = ids.filter_map(|id| {
        let [old, new] = [before, after].map(|it| it.resources().resource(&id));
        (old != new).then_some((&**new?, old.map(|it| &**it)))
    });
    let changed = Vec::from_iter(versions);
    let mut errors = Vec::new();
    // A rollback restores a config that the nodes have run before.
    if !request.delivery.is_rollback() {
        errors.extend(changed.iter().filter_map(|it| own_port_error(it.0, nodes)));
        if changed.iter().any(|it| it.0.kind() == Kind::Listener) {
            errors.extend(newly_skipped_filters(image, before, after));
        }
    }
    // An earlier version may predate a restriction or a revoked grant, but the running one does not.
    let is_abort = request.delivery == Delivery::Rollback
        && (record::current(image).zip(request.restored))
            .is_some_and(|(current, restored)| restored.0 + 1 == current.version().0);
    let is_exempt = is_abort
        || matches!(request.delivery, Delivery::Revert | Delivery::Migration)
        || Access::of_author(image, &request.author).is_administrator();
    if !is_exempt {
        let ips = nodes
            .iter()
            .copied()
            .flat_map(ports)
            .map(|it| it.1.ip().to_canonical());
        let boundary = Boundary::new(after, ips.collect());
        errors.extend(
            changed
                .iter()
                .flat_map(|(new, old)| boundary.errors(new, *old)),
        );
    }
    errors
}

/// What would be refused if the limited writers of `config` applied it again.
pub fn survey(image: &Image, config: &Validated, node_ips: BTreeSet<IpAddr>) -> Vec<Diagnostic> {
    let users = image.auth().users().filter(|_| image.auth().is_enabled());
    let users = users.map(|(name, _)| Access::new(image, &Caller::certified(name)));
    let teams =
        Vec::from_iter(users.filter(|it| it.check_writer().is_ok() && !it.is_administrator()));
    if teams.is_empty() {
        return Vec::new();
    }
    let boundary = Boundary::new(config, node_ips);
    let is_of_team = |resource: &Resource| {
        let key = resource.key();
        &**resource.namespace() != DEFAULT_NAMESPACE
            && teams.iter().any(|it| it.controls(key.as_bytes()))
    };
    let resources = config.resources().resources().filter(|it| is_of_team(it));
    resources.flat_map(|it| boundary.errors(it, None)).collect()
}

/// The routes of teams that skip a filter of their own, and would now skip a Listener's too.
fn newly_skipped_filters(image: &Image, before: &Validated, after: &Validated) -> Vec<Diagnostic> {
    let skipping = |config| {
        let mut errors = survey(image, config, BTreeSet::new());
        errors.retain(|it| it.path.ends_with(".skip_filters"));
        errors
    };
    let mut errors = skipping(after);
    if !errors.is_empty() {
        let known = skipping(before).into_iter();
        let known = BTreeSet::from_iter(known.map(|it| (it.resource, it.path)));
        errors.retain(|it| !known.contains(&(it.resource.clone(), it.path.clone())));
    }
    errors
}

/// A node also refuses such a Listener itself, which covers the ports that it does not gossip.
fn own_port_error(resource: &Resource, nodes: &[&Identity]) -> Option<Diagnostic> {
    let Spec::Listener(spec) = &resource.spec else {
        return None;
    };
    let is_selected = |it: &&Identity| {
        let mut labels = it.labels.clone();
        labels.extend(it.zone.clone().map(|zone| ("zone".to_owned(), zone)));
        (resource.nodes()).is_none_or(|nodes| nodes.matches(&it.name, &labels))
    };
    let mut selected = nodes.iter().copied().filter(is_selected);
    let (name, node) = selected.find_map(|node| {
        let ip = node.gossip_addr.map(|it| it.ip());
        let service = ip.map(|it| ("service", SocketAddr::new(it, SERVICE_PORT)));
        let (name, _) = ports(node)
            .chain(service)
            .find(|it| takes(spec, it.0, it.1))?;
        Some((name, &node.name))
    })?;
    let text = format!(
        "`{}` is the {name} port of {node}; use another port",
        spec.bind
    );
    Some(Diagnostic::new(resource.id().to_string(), "bind", &text))
}

fn takes(listener: &ListenerSpec, name: &str, address: SocketAddr) -> bool {
    let is_udp = listener.protocol == ListenerProtocol::Udp;
    let has_transport = match name {
        "gossip" => is_udp || listener.http3,
        _ => !is_udp,
    };
    let (ip, port) = (Some(address.ip()), address.port());
    has_transport && listener.bind.conflicts(&Bind { ip, port })
}

fn ports(node: &Identity) -> impl Iterator<Item = (&'static str, SocketAddr)> + use<> {
    let all = [
        ("client", node.client_addr),
        ("peer", node.peer_addr),
        ("admin", node.admin_addr),
        ("gossip", node.gossip_addr),
    ];
    all.into_iter().filter_map(|(name, it)| Some((name, it?)))
}
