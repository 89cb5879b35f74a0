//! The records of identities: one for each that exists, and a list of those recently removed.

use std::collections::BTreeMap;

use control_api::identity as api;
use model::{HostPort, NodeId, NodeName, ParseAddressError};
use serde::{Deserialize, Serialize};

use crate::ca::Subject;
use crate::id::{IdentityId, Role, TokenId};
use crate::key::PublicKey;

/// The number of removals that are remembered.
const REMOVALS_MAX: usize = 256;
/// How many of them may be servers, before a server's is the next to be forgotten.
const SERVER_REMOVALS_MAX: usize = 64;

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
            public_key: &self.public_key,
            hosts: &self.hosts,
        }
    }

    /// Converts to the API.
    pub fn to_api(&self) -> api::IdentityInfo {
        api::IdentityInfo {
            id: self.id.to_string(),
            role: api::Role::from(self.role).into(),
            name: self.name.to_string(),
            labels: self.labels.clone(),
            node_id: self.node_id.unwrap_or_default().0,
            addresses: self.role.is_node().then(|| self.addresses.to_api()),
            created_at: self.created_at,
            token_id: self.token_id.map(|id| id.to_string()).unwrap_or_default(),
        }
    }
}

/// A removed identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Its id.
    pub id: IdentityId,
    /// Its role.
    pub role: Role,
    /// Its last node id, which gossip ignores from now on.
    pub node_id: Option<NodeId>,
    /// When it was removed.
    pub removed_at: u64,
}

/// The most recent removals, oldest first.
///
/// A forgotten identity stays locked out, because it has no record and the keys that it held have
/// been rotated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Removals(Vec<Removal>);

impl Removals {
    /// Adds the removal of `identity`. At the limit, agents and logins are forgotten first.
    pub fn add(&mut self, identity: &IdentityRecord, now: u64) {
        self.0.push(Removal {
            id: identity.id,
            role: identity.role,
            node_id: identity.node_id,
            removed_at: now,
        });
        if self.0.len() > REMOVALS_MAX {
            let is_server = |removal: &Removal| removal.role == Role::Server;
            let servers = self.iter().filter(|removal| is_server(removal)).count();
            let forget_server = servers > SERVER_REMOVALS_MAX;
            let oldest = self
                .iter()
                .position(|removal| is_server(removal) == forget_server);
            self.0.remove(oldest.unwrap_or(0));
        }
    }

    /// The removal of `id`, if it is remembered.
    pub fn get(&self, id: IdentityId) -> Option<&Removal> {
        self.iter().find(|removal| removal.id == id)
    }

    /// All that are remembered, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Removal> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::KeyPair;
    use crate::testing::identity;

    #[test]
    fn many_removed_agents_do_not_displace_a_removed_server() {
        let key = KeyPair::generate();
        let mut removals = Removals::default();
        removals.add(&identity(0, Role::Server, &key), 0);
        for id in 1..=1000 {
            removals.add(&identity(id, Role::Agent, &key), id);
        }
        assert_eq!(removals.iter().count(), REMOVALS_MAX);
        let is_listed = |id| removals.get(IdentityId(id)).is_some();
        assert!(is_listed(0) && is_listed(1000) && !is_listed(1));
    }
}
