//! Converts this node's identity and state to their gossip form.

use std::net::SocketAddr;

use mesh_gossip::{Identity, ListenerInfo, NodeState, RefusedResource, Warning};
use model::HostPort;
use model::reason::{ConfigReason, Explanation};
use node_base::state::active_config::ListenerStatus;
use node_base::state::info::{AGENT_ROLES, NodeInfo};
use node_base::state::store::StoreState;
use node_mesh::membership::bootstrap;
use node_mesh::reports::XDS_ROLE;
use proxy_syntax::Diagnostic;

/// This node's identity, with `gossip_addr` as its advertised gossip address.
pub fn identity(info: &NodeInfo, gossip_addr: SocketAddr) -> Identity {
    let options = &info.options;
    let addresses = &options.addresses;
    let [client, peer, admin] =
        [&addresses.client, &addresses.peer, &addresses.admin].map(|port| &port.advertise);
    let if_name = |address: &HostPort| address.socket_addr().is_none().then(|| address.clone());
    let commitment = info.data_dir.commitment();
    let mut identity = Identity {
        node_id: info.id,
        name: options.name.clone(),
        mesh_id: info.mesh_id(),
        promise: commitment.as_ref().map(bootstrap::to_gossip),
        bootstrap_expect: u32::try_from(options.bootstrap_expect).ok(),
        client_addr: client.socket_addr(),
        client_tls: options.is_client_tls(),
        peer_addr: peer.socket_addr(),
        admin_addr: admin.socket_addr(),
        gossip_addr: Some(gossip_addr),
        named_addrs: Default::default(),
        zone: options.zone.clone(),
        labels: options.labels.clone(),
        version: telemetry::VERSION.to_owned(),
        roles: vec!["store".to_owned(), "proxy".to_owned()],
    };
    identity.named_addrs.client = if_name(client);
    identity.named_addrs.peer = if_name(peer);
    identity.named_addrs.admin = if_name(admin);
    if options.xds.is_some() {
        identity.roles.push(XDS_ROLE.to_owned());
    }
    if info.is_agent() {
        identity.roles = AGENT_ROLES.map(str::to_owned).into();
        (identity.client_addr, identity.named_addrs.client) = (None, None);
        (identity.peer_addr, identity.named_addrs.peer) = (None, None);
        identity.bootstrap_expect = None;
    }
    identity
}

/// The state that a node gossips first. It replaces that of its previous process.
pub fn initial_state(info: &NodeInfo) -> NodeState {
    let startup = startup(info, &StoreState::Opening);
    NodeState {
        store_stopped: startup.is_some(),
        startup,
        ..NodeState::default()
    }
}

/// See [`NodeState::startup`].
pub(super) fn startup(info: &NodeInfo, store: &StoreState) -> Option<String> {
    let startup = store.startup().filter(|_| !info.is_agent());
    startup.map(str::to_owned)
}

pub(super) fn listener(outcome: &ListenerStatus) -> ListenerInfo {
    let state = match outcome.result {
        Ok(_) => "listening",
        Err(_) => "failed",
    };
    ListenerInfo {
        name: outcome.name.to_string(),
        bind: outcome.bind,
        state: state.to_owned(),
        fault: outcome.result.as_ref().err().map(ToString::to_string),
    }
}

pub(super) fn refused(diagnostic: &Diagnostic) -> RefusedResource {
    RefusedResource::new(
        diagnostic.resource.clone(),
        ConfigReason::Other,
        explanation(diagnostic),
    )
}

pub(super) fn warning(diagnostic: &Diagnostic) -> Warning {
    Warning {
        about: diagnostic.resource.clone(),
        fault: explanation(diagnostic).to_string(),
    }
}

/// The diagnostic's text without the resource name, which has a field of its own.
pub(crate) fn explanation(diagnostic: &Diagnostic) -> Explanation {
    let text = |path: &str, message: &str| {
        let part = Diagnostic {
            resource: String::new(),
            path: path.to_owned(),
            message: message.to_owned(),
            remedy: String::new(),
            location: None,
            is_unresolved: false,
        };
        // This escapes control characters.
        part.to_string()
    };
    let cause = text(&diagnostic.path, &diagnostic.message);
    Explanation::new(cause, text("", &diagnostic.remedy))
}
