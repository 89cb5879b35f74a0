//! What a node tells about itself.
//!
//! Owns the gossiped form: two keys of JSON, one for what a node *is* and one for what it is doing
//! now, so that a new config revision does not repeat the labels. Unknown fields are skipped and
//! missing ones have defaults: two versions meet here. Never checks what a fact means.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use model::{ConfigRevision, HostPort, MeshId, NodeId, NodeName};
use serde::{Deserialize, Serialize};

/// The gossip key of what a node is.
pub(crate) const IDENTITY_KEY: &str = "identity";

/// The gossip key of what a node is doing now.
pub(crate) const STATE_KEY: &str = "state";

/// The longest value under one of the two keys: a value must fit one gossip message with room to
/// spare.
pub const METADATA_BYTES_MAX: usize = 24 * 1024;

/// So many refused resources are told; `refused_count` tells how many there are.
pub const REFUSED_MAX: usize = 16;

/// So many warnings are told.
const WARNINGS_MAX: usize = 16;

/// How builds without [`NodeState::warnings`] begin what they told among the refused resources and is
/// none. Kinds of resources begin with a capital.
const LEGACY_WARNING_PREFIXES: [&str; 2] = ["name ", "endpoint "];

/// So many listeners are told; `listener_count` tells how many there are.
pub const LISTENERS_MAX: usize = 64;

/// A fault's text is cut after so many characters.
const ERROR_CHARS_MAX: usize = 240;

/// Everything that a node tells the mesh about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeMetadata {
    /// Who and where it is; changes seldom.
    pub identity: Identity,
    /// What it is doing; changes often.
    pub state: NodeState,
}

/// Who and where a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its id.
    pub node_id: NodeId,
    /// Its name.
    pub name: NodeName,
    /// The mesh that it belongs to. `None` before it belongs to one.
    #[serde(default)]
    pub mesh_id: Option<MeshId>,
    /// The first members to which it has durably promised itself.
    #[serde(default)]
    pub promise: Option<Vec<BootstrapMember>>,
    /// The size of the mesh that it was told to form.
    #[serde(default)]
    pub bootstrap_expect: Option<u32>,
    /// Where it serves clients.
    #[serde(default)]
    pub client_addr: Option<SocketAddr>,
    /// Whether it speaks TLS there.
    #[serde(default)]
    pub client_tls: bool,
    /// Where it serves Raft.
    #[serde(default)]
    pub peer_addr: Option<SocketAddr>,
    /// Where it serves metrics and the dashboard.
    #[serde(default)]
    pub admin_addr: Option<SocketAddr>,
    /// Where it gossips; filled in by [`Mesh`](crate::Mesh).
    #[serde(default)]
    pub gossip_addr: Option<SocketAddr>,
    /// The addresses that it advertises by name. The corresponding fields above are then `None`, so
    /// that a 0.1 node, which reads only those, uses the store's member record.
    #[serde(default)]
    pub named_addrs: NamedAddrs,
    /// Its zone.
    #[serde(default)]
    pub zone: Option<String>,
    /// Its labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The version of its program.
    #[serde(default)]
    pub version: String,
    /// What it does: `store`, `proxy`.
    #[serde(default)]
    pub roles: Vec<String>,
}

/// Advertised addresses whose host is a DNS name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedAddrs {
    /// The client port.
    pub client: Option<HostPort>,
    /// The peer port.
    pub peer: Option<HostPort>,
    /// The admin port.
    pub admin: Option<HostPort>,
}

impl Identity {
    /// The advertised address of the client port.
    pub fn client(&self) -> Option<HostPort> {
        advertised(self.named_addrs.client.as_ref(), self.client_addr)
    }

    /// The advertised address of the peer port.
    pub fn peer(&self) -> Option<HostPort> {
        advertised(self.named_addrs.peer.as_ref(), self.peer_addr)
    }

    /// The advertised address of the admin port.
    pub fn admin(&self) -> Option<HostPort> {
        advertised(self.named_addrs.admin.as_ref(), self.admin_addr)
    }
}

fn advertised(name: Option<&HostPort>, ip: Option<SocketAddr>) -> Option<HostPort> {
    name.cloned().or_else(|| ip.map(HostPort::from))
}

/// One member of a mesh that is being formed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootstrapMember {
    /// Its id.
    pub node_id: NodeId,
    /// Its Raft address.
    pub peer_addr: String,
}

/// What a node is doing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeState {
    /// The config revision that it runs.
    pub config_revision: ConfigRevision,
    /// The resources that it could not bring into force; the first [`REFUSED_MAX`].
    pub refused: Vec<RefusedResource>,
    /// How many such resources there are.
    pub refused_count: usize,
    /// What else is wrong and holds back no resource; the first few.
    pub warnings: Vec<Warning>,
    /// Its listeners; the first [`LISTENERS_MAX`].
    pub listeners: Vec<ListenerInfo>,
    /// How many listeners there are.
    pub listener_count: usize,
    /// Why its store stopped, or what else of it ended. `None` when all works.
    pub store_fault: Option<String>,
    /// Whether its store stopped for good: it has no part in Raft, and takes no further config.
    pub store_stopped: bool,
    /// Its proxy workers.
    pub workers: usize,
    /// The share of the workers' time that is used, in percent.
    pub load_percent: u8,
}

/// A resource that kept its previous version on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RefusedResource {
    /// The resource as people call it.
    pub resource: String,
    /// What is wrong, with the remedy.
    pub fault: String,
}

/// Something that people should look at, while the config is in force as it was accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Warning {
    /// What it is about.
    pub about: String,
    /// What is wrong, and what that means.
    pub fault: String,
}

/// One listener of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerInfo {
    /// The Listener resource as people call it.
    pub name: String,
    /// The bound address.
    pub bind: SocketAddr,
    /// What became of it: `listening`, `draining` or `failed`.
    pub state: String,
    /// Why it does not work. `None` when it does.
    #[serde(default)]
    pub fault: Option<String>,
}

/// The facts cannot be told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The identity passes [`METADATA_BYTES_MAX`].
    #[error(
        "this node's name, zone and labels are {0} bytes as gossip, more than {METADATA_BYTES_MAX}; \
         use fewer or shorter labels"
    )]
    TooLarge(usize),
}

impl NodeMetadata {
    /// The gossip values by key. Lists and texts of the state are cut to their limits, so only an
    /// identity can be too large.
    pub(crate) fn encode(&self) -> Result<[(&'static str, String); 2], PublishError> {
        let identity = to_json(&self.identity);
        if identity.len() > METADATA_BYTES_MAX {
            return Err(PublishError::TooLarge(identity.len()));
        }
        let mut state = self.state.truncated();
        let mut text = to_json(&state);
        while text.len() > METADATA_BYTES_MAX
            && !(state.listeners.is_empty()
                && state.refused.is_empty()
                && state.warnings.is_empty())
        {
            state.listeners.truncate(state.listeners.len() / 2);
            state.refused.truncate(state.refused.len() / 2);
            state.warnings.truncate(state.warnings.len() / 2);
            text = to_json(&state);
        }
        Ok([(IDENTITY_KEY, identity), (STATE_KEY, text)])
    }

    /// Reads gossip values; a state that is not there yet is the default one.
    pub(crate) fn decode(identity: &str, state: Option<&str>) -> Result<Self, serde_json::Error> {
        let state: Option<NodeState> = state.map(serde_json::from_str).transpose()?;
        Ok(Self {
            identity: serde_json::from_str(identity)?,
            state: state.unwrap_or_default().split_legacy_warnings(),
        })
    }
}

impl NodeState {
    /// As this build would have told it: an older one counts warnings as refused resources, and would
    /// pass for a node that is behind until it is upgraded.
    fn split_legacy_warnings(mut self) -> Self {
        let is_warning = |refused: &mut RefusedResource| {
            let mut prefixes = LEGACY_WARNING_PREFIXES.iter();
            prefixes.any(|prefix| refused.resource.starts_with(prefix))
        };
        let legacy = self.refused.extract_if(.., is_warning);
        let before = self.warnings.len();
        self.warnings.extend(legacy.map(|item| Warning {
            about: item.resource,
            fault: item.fault,
        }));
        let moved = self.warnings.len() - before;
        self.refused_count = self.refused_count.saturating_sub(moved);
        self
    }

    /// With its lists and texts cut, and the lists' true lengths beside them.
    fn truncated(&self) -> Self {
        let mut state = self.clone();
        state.refused_count = state.refused_count.max(state.refused.len());
        state.refused.truncate(REFUSED_MAX);
        state.warnings.truncate(WARNINGS_MAX);
        state.listener_count = state.listener_count.max(state.listeners.len());
        // The others judge this node by what is left of the list, as it judges itself by all of it.
        if state.listeners.len() > LISTENERS_MAX {
            state.listeners.sort_by_key(|item| item.fault.is_none());
        }
        state.listeners.truncate(LISTENERS_MAX);
        let refused = state
            .refused
            .iter_mut()
            .flat_map(|item| [&mut item.resource, &mut item.fault]);
        let warnings = state
            .warnings
            .iter_mut()
            .flat_map(|item| [&mut item.about, &mut item.fault]);
        let listeners = state
            .listeners
            .iter_mut()
            .filter_map(|listener| listener.fault.as_mut());
        let texts = refused.chain(warnings).chain(listeners);
        for text in texts.chain(state.store_fault.as_mut()) {
            truncate_text(text);
        }
        state
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain structs with text keys are JSON")
}

fn truncate_text(text: &mut String) {
    if let Some((at, _)) = text.char_indices().nth(ERROR_CHARS_MAX) {
        text.truncate(at);
        text.push('…');
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Facts of a node for tests.
    pub(crate) fn metadata(id: u64, name: &str) -> NodeMetadata {
        let identity = format!(r#"{{"node_id":"{id:x}","name":"{name}"}}"#);
        NodeMetadata::decode(&identity, None).unwrap()
    }

    #[test]
    fn facts_survive_and_unknown_fields_are_skipped() {
        let mut metadata = metadata(7, "a");
        metadata.identity.mesh_id = Some(MeshId(9));
        metadata.identity.labels.insert("rack".into(), "r1".into());
        metadata.state.config_revision = ConfigRevision(12);
        let [(_, identity), (_, state)] = metadata.encode().unwrap();
        assert_eq!(
            NodeMetadata::decode(&identity, Some(&state)).unwrap(),
            metadata
        );
        let later = identity.replacen('{', r#"{"later":[1],"#, 1);
        assert_eq!(
            NodeMetadata::decode(&later, Some(&state)).unwrap(),
            metadata
        );
        assert!(
            NodeMetadata::decode("{}", None).is_err(),
            "an id and a name are needed"
        );
        assert!(NodeMetadata::decode(&identity, Some("[")).is_err());
    }

    #[test]
    fn a_state_is_cut_to_fit_and_counted() {
        let mut metadata = metadata(7, "a");
        let refused = RefusedResource {
            resource: "Cluster x".into(),
            fault: "é".repeat(9000),
        };
        metadata.state.refused = vec![refused; 500];
        let listener = ListenerInfo {
            name: "n".repeat(200),
            bind: ([127, 0, 0, 1], 80).into(),
            state: "failed".into(),
            fault: Some("é".repeat(9000)),
        };
        metadata.state.listeners = vec![listener; 500];
        let [_, (_, state)] = metadata.encode().unwrap();
        assert!(state.len() <= METADATA_BYTES_MAX);
        let read: NodeState = serde_json::from_str(&state).unwrap();
        assert_eq!((read.refused_count, read.listener_count), (500, 500));
        assert_eq!(read.refused[0].fault.chars().count(), ERROR_CHARS_MAX + 1);
        assert!(!read.listeners.is_empty());
    }

    #[test]
    fn a_warning_of_an_older_build_is_no_refusal() {
        let identity = r#"{"node_id":"7","name":"a"}"#;
        let read = |refused: &str, count: usize| {
            let state = format!(r#"{{"refused":[{refused}],"refused_count":{count}}}"#);
            NodeMetadata::decode(identity, Some(&state)).unwrap().state
        };
        let name = r#"{"resource":"name web.test:80","fault":"timed out"}"#;
        let endpoint = r#"{"resource":"endpoint shop/1","fault":"no address"}"#;
        let state = read(&format!("{name},{endpoint}"), 2);
        assert_eq!((state.refused.len(), state.refused_count), (0, 0));
        let warning = Warning {
            about: "name web.test:80".into(),
            fault: "timed out".into(),
        };
        assert_eq!((&state.warnings[0], state.warnings.len()), (&warning, 2));
        let cluster = r#"{"resource":"Cluster web","fault":"bad"}"#;
        let state = read(&format!("{cluster},{name}"), 2);
        assert_eq!((state.refused.len(), state.refused_count), (1, 1));
    }

    #[test]
    fn a_listener_that_failed_is_told_however_many_work() {
        let listener = |error: Option<&str>| ListenerInfo {
            name: "n".into(),
            bind: ([127, 0, 0, 1], 80).into(),
            state: "any".into(),
            fault: error.map(str::to_owned),
        };
        let mut metadata = metadata(7, "a");
        metadata.state.listeners = vec![listener(None); LISTENERS_MAX];
        metadata.state.listeners.push(listener(Some("in use")));
        let published = metadata.state.truncated().listeners;
        assert_eq!(published.len(), LISTENERS_MAX);
        assert!(published.iter().any(|item| item.fault.is_some()));
    }

    #[test]
    fn an_identity_is_refused_rather_than_cut() {
        let mut metadata = metadata(7, "a");
        metadata
            .identity
            .labels
            .insert("big".into(), "x".repeat(METADATA_BYTES_MAX));
        assert!(
            matches!(metadata.encode(), Err(PublishError::TooLarge(bytes)) if bytes > METADATA_BYTES_MAX)
        );
    }
}
