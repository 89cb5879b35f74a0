//! The record of an identity.

use std::collections::BTreeMap;

use control_api::identity as api;
use model::{HostPort, NodeId, NodeName, ParseAddressError};
use serde::{Deserialize, Serialize};

use crate::ca::Subject;
use crate::id::{IdentityId, Role, TokenId};
use crate::key::PublicKey;

/// The labels that a token gives to an identity.
pub type Labels = BTreeMap<String, String>;

/// A node's advertised addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The client port of a server.
    pub client: Option<HostPort>,
    /// The peer port of a server.
    pub peer: Option<HostPort>,
    /// The gossip port.
    pub gossip: Option<HostPort>,
}

impl Addresses {
    /// Converts to the API.
    pub fn to_api(&self) -> api::Addresses {
        let text = |address: &Option<HostPort>| {
            address
                .as_ref()
                .map(HostPort::to_string)
                .unwrap_or_default()
        };
        api::Addresses {
            client: text(&self.client),
            peer: text(&self.peer),
            gossip: text(&self.gossip),
        }
    }

    /// Converts from the API.
    pub fn from_api(addresses: &api::Addresses) -> Result<Self, ParseAddressError> {
        let parse = |text: &str| (!text.is_empty()).then(|| text.parse()).transpose();
        Ok(Self {
            client: parse(&addresses.client)?,
            peer: parse(&addresses.peer)?,
            gossip: parse(&addresses.gossip)?,
        })
    }
}

/// A node or a login. Its certificates count only while this record exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityRecord {
    /// The id.
    pub id: IdentityId,
    /// The role, from its token.
    pub role: Role,
    /// The name.
    pub name: NodeName,
    /// The labels, from its token.
    pub labels: Labels,
    /// The only key that its certificates may have.
    pub public_key: PublicKey,
    /// The host names and IP addresses in a node's certificates.
    pub hosts: Vec<String>,
    /// A node's id, once it is known.
    pub node_id: Option<NodeId>,
    /// A node's addresses.
    pub addresses: Addresses,
    /// The token that created it, if there was one.
    pub token_id: Option<TokenId>,
    /// When it was created.
    pub created_at: u64,
}

impl IdentityRecord {
    /// What its certificates certify.
    pub fn subject(&self) -> Subject<'_> {
        Subject {
            id: self.id,
            role: self.role,
            name: &self.name,
            public_key: &self.public_key,
            hosts: &self.hosts,
        }
    }

    /// Converts to the API.
    pub fn to_api(&self) -> api::IdentityInfo {
        api::IdentityInfo {
            id: self.id.to_string(),
            role: self.role.to_api(),
            name: self.name.to_string(),
            labels: self.labels.clone(),
            node_id: self.node_id.unwrap_or_default().0,
            addresses: self.role.is_node().then(|| self.addresses.to_api()),
            created_at: self.created_at,
            token_id: self.token_id.map(|id| id.to_string()).unwrap_or_default(),
        }
    }
}
