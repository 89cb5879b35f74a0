//! The metadata that a node gossips about itself.
//!
//! It is stored as JSON under two keys, identity and state, so that a new config revision does not
//! resend the labels. Nodes of different versions exchange it: unknown fields are ignored and
//! missing ones have defaults.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use model::reason::{ConfigReason, Explanation};
use model::{ConfigRevision, HostPort, MeshId, NodeId, NodeName};
use serde::{Deserialize, Serialize};

/// The gossip key of [`Identity`].
pub(crate) const IDENTITY_KEY: &str = "identity";

/// The gossip key of [`NodeState`].
pub(crate) const STATE_KEY: &str = "state";

/// Maximum size of the value under either key. It must fit well within one gossip message.
pub const METADATA_BYTES_MAX: usize = 24 * 1024;

/// Maximum number of refused resources that are gossiped; `refused_count` has the total.
pub const REFUSED_MAX: usize = 16;

/// Maximum number of warnings that are gossiped.
const WARNINGS_MAX: usize = 16;

/// Maximum number of listeners that are gossiped; `listener_count` has the total.
pub const LISTENERS_MAX: usize = 64;

/// Error messages are truncated to this many characters.
const ERROR_CHARS_MAX: usize = 240;

/// Everything that a node gossips about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeMetadata {
    /// Its identity and addresses, which rarely change.
    pub identity: Identity,
    /// Its current state, which changes often.
    pub state: NodeState,
}

/// A node's identity and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node id.
    pub node_id: NodeId,
    /// The node name.
    pub name: NodeName,
    /// The mesh that the node belongs to; `None` until it has joined one.
    #[serde(default)]
    pub mesh_id: Option<MeshId>,
    /// The initial members that the node has durably committed to bootstrapping with.
    #[serde(default)]
    pub promise: Option<Vec<BootstrapMember>>,
    /// The value of `--bootstrap-expect`.
    #[serde(default)]
    pub bootstrap_expect: Option<u32>,
    /// The address of the client port.
    #[serde(default)]
    pub client_addr: Option<SocketAddr>,
    /// Whether the client port uses TLS.
    #[serde(default)]
    pub client_tls: bool,
    /// The address of the peer (Raft) port.
    #[serde(default)]
    pub peer_addr: Option<SocketAddr>,
    /// The address of the admin port.
    #[serde(default)]
    pub admin_addr: Option<SocketAddr>,
    /// The gossip address; filled in by [`Gossip`](crate::Gossip).
    #[serde(default)]
    pub gossip_addr: Option<SocketAddr>,
    /// The addresses that it advertises by name. The corresponding fields above are then `None`, so
    /// that a 0.1 node, which reads only those, uses the store's member record.
    #[serde(default)]
    pub named_addrs: NamedAddrs,
    /// The node's zone.
    #[serde(default)]
    pub zone: Option<String>,
    /// The node's labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The version of the node's binary.
    #[serde(default)]
    pub version: String,
    /// The node's roles: `store`, `proxy`.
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

/// An initial member of a store cluster that is being bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootstrapMember {
    /// The node id.
    pub node_id: NodeId,
    /// The address of the peer port.
    pub peer_addr: String,
}

/// A node's current state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeState {
    /// The active config revision.
    pub config_revision: ConfigRevision,
    /// On an agent, identifies the version behind that number, which reverted servers use again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_stamp: Option<u64>,
    /// The first [`REFUSED_MAX`] resources that the node failed to apply.
    pub refused: Vec<RefusedResource>,
    /// The total number of refused resources.
    pub refused_count: usize,
    /// The first few problems that do not block any resource.
    pub warnings: Vec<Warning>,
    /// The first [`LISTENERS_MAX`] listeners.
    pub listeners: Vec<ListenerInfo>,
    /// The total number of listeners.
    pub listener_count: usize,
    /// Why the store or another component stopped; `None` if everything is running.
    pub store_fault: Option<String>,
    /// Whether the store has stopped or is still opening: the node is out of Raft and applies no
    /// new config.
    pub store_stopped: bool,
    /// Why a server that has just started does not count as a voter yet. 0.5 does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub startup: Option<String>,
    /// The number of proxy workers.
    pub workers: usize,
    /// Worker utilization, in percent.
    pub load_percent: u8,
    /// The store revision of the newest ACME challenge that the node responds to; 0 if it has none.
    pub challenge_revision: i64,
    /// When the newest certificate of its services becomes valid, in seconds since the Unix epoch. A
    /// node whose clock shows an earlier time cannot call that service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificates_valid_from: Option<u64>,
    /// Set by a leader that has a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<QuorumInfo>,
}

/// The health of the voters. Agents read it from gossip, and servers never do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuorumInfo {
    /// The Raft term.
    pub term: u64,
    /// Every voter.
    pub voters: Vec<VoterInfo>,
}

/// The health of one voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterInfo {
    /// The node id.
    pub id: NodeId,
    /// Whether the leader replicates to it; `None` without evidence either way.
    pub replicates: Option<bool>,
    /// The number of its `VoterState` in the control API. 0.6 does not report it.
    #[serde(default)]
    pub state: i32,
    /// Why it does not count towards the failure tolerance, in words.
    pub problem: Option<String>,
}

/// A resource that a node failed to apply; its previous version stays active there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RefusedResource {
    /// The resource's display name.
    pub resource: String,
    /// The error and its remedy, as one sentence. 0.6 sends and reads none of the fields below.
    pub fault: String,
    /// See [`ConfigReason::code`].
    pub reason: String,
    /// See [`ConfigReason::failed_version`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_version: Option<u64>,
    /// The parts of `fault`.
    pub explanation: Explanation,
}

impl RefusedResource {
    /// Fills in the sentence and the fields.
    pub fn new(resource: String, reason: ConfigReason, explanation: Explanation) -> Self {
        Self {
            resource,
            fault: explanation.to_string(),
            reason: reason.code().to_owned(),
            failed_version: reason.failed_version(),
            explanation,
        }
    }
}

/// A problem that needs attention although the config was applied in full.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Warning {
    /// The subject of the warning.
    pub about: String,
    /// The problem and its effect.
    pub fault: String,
}

/// One listener of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerInfo {
    /// The display name of the Listener resource.
    pub name: String,
    /// The bound address.
    pub bind: SocketAddr,
    /// `listening`, `draining` or `failed`.
    pub state: String,
    /// Why the listener failed, if it did.
    #[serde(default)]
    pub fault: Option<String>,
}

/// The node's metadata cannot be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The encoded identity exceeds [`METADATA_BYTES_MAX`].
    #[error(
        "this node's name, zone and labels take {0} bytes in gossip, and the limit is \
         {METADATA_BYTES_MAX}; use fewer or shorter labels"
    )]
    TooLarge(usize),
}

impl NodeMetadata {
    /// Encodes the metadata as gossip key-values. Lists and messages in the state are truncated to
    /// fit, so only the identity can be too large.
    pub fn encode(&self) -> Result<[(&'static str, String); 2], PublishError> {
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

    /// Decodes gossip values. A state that has not arrived yet is the default state.
    pub fn decode(identity: &str, state: Option<&str>) -> Result<Self, serde_json::Error> {
        let state: Option<NodeState> = state.map(serde_json::from_str).transpose()?;
        Ok(Self {
            identity: serde_json::from_str(identity)?,
            state: state.unwrap_or_default(),
        })
    }
}

impl NodeState {
    /// Returns a copy with truncated lists and messages, and the lists' full lengths.
    fn truncated(&self) -> Self {
        let mut state = self.clone();
        state.refused_count = state.refused_count.max(state.refused.len());
        state.refused.truncate(REFUSED_MAX);
        state.warnings.truncate(WARNINGS_MAX);
        state.listener_count = state.listener_count.max(state.listeners.len());
        // Failed listeners go first, so that peers derive the same status from the truncated list.
        if state.listeners.len() > LISTENERS_MAX {
            state
                .listeners
                .sort_by_key(|listener| listener.fault.is_none());
        }
        state.listeners.truncate(LISTENERS_MAX);
        let refused = state.refused.iter_mut().flat_map(|refused| {
            let Explanation { cause, remedy } = &mut refused.explanation;
            [&mut refused.resource, &mut refused.fault, cause, remedy]
        });
        let warnings = state
            .warnings
            .iter_mut()
            .flat_map(|warning| [&mut warning.about, &mut warning.fault]);
        let listeners = state
            .listeners
            .iter_mut()
            .filter_map(|listener| listener.fault.as_mut());
        let texts = refused.chain(warnings).chain(listeners);
        let texts = texts.chain(state.startup.as_mut());
        for text in texts.chain(state.store_fault.as_mut()) {
            truncate_text(text);
        }
        state
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("structs with string keys serialize to JSON")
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

    /// Minimal metadata for tests.
    pub(crate) fn metadata(id: u64, name: &str) -> NodeMetadata {
        let identity = format!(r#"{{"node_id":"{id:x}","name":"{name}"}}"#);
        NodeMetadata::decode(&identity, None).unwrap()
    }

    #[test]
    fn metadata_round_trips_and_unknown_fields_are_ignored() {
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
    fn a_large_state_is_truncated_and_keeps_its_counts() {
        let mut metadata = metadata(7, "a");
        let refused = RefusedResource::new(
            "Cluster x".into(),
            ConfigReason::Other,
            Explanation::new("é".repeat(9000), "fix it"),
        );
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
        assert_eq!(read.refused[0].explanation.remedy, "fix it");
        assert!(!read.listeners.is_empty());
    }

    #[test]
    fn a_refusal_from_0_6_has_no_code() {
        let json = r#"{"resource":"config","fault":"pinned to version 3"}"#;
        let read: RefusedResource = serde_json::from_str(json).unwrap();
        assert_eq!((&*read.fault, &*read.reason), ("pinned to version 3", ""));
    }

    #[test]
    fn a_failed_listener_survives_truncation() {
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
        assert!(published.iter().any(|listener| listener.fault.is_some()));
    }

    #[test]
    fn an_oversized_identity_is_rejected() {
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
