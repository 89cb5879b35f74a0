//! What a joining node or login asks for, and how much of that its token allows.

use std::sync::Arc;

use control_api::identity::JoinRequest;
use mesh_identity::{
    Addresses, IdentityId, IdentityRecord, Proof, PublicKey, Role, TokenId, TokenRecord,
};
use model::{Host, NodeId, NodeName};
use tonic::{Code, Status};

use crate::identity::errors;
use crate::identity::hosts::drop_those_of_servers;
use crate::identity::tokens::NAME_LABEL;

/// The number of host names and addresses in a node's certificate.
const HOSTS_MAX: usize = 16;

/// A well-formed request from the holder of its key.
pub(super) struct Applicant {
    pub(super) name: NodeName,
    public_key: PublicKey,
    hosts: Vec<Host>,
    addresses: Addresses,
    node_id: NodeId,
}

impl Applicant {
    pub(super) fn verify(request: &JoinRequest, token: TokenId) -> Result<Self, Status> {
        let public_key = PublicKey::from_der(&request.public_key).map_err(errors::invalid)?;
        if !public_key.verifies(Proof::Join(token), &request.signature) {
            return Err(errors::invalid("the request is not signed with its key"));
        }
        if request.hosts.len() > HOSTS_MAX {
            let message = format!("too many hosts; use at most {HOSTS_MAX}");
            return Err(errors::invalid(message));
        }
        let hosts = request.hosts.iter().map(|host| host.parse());
        let addresses = request.addresses.as_ref().map(Addresses::from_api);
        let addresses = addresses.transpose().map_err(errors::invalid)?;
        Ok(Self {
            name: request.name.parse().map_err(errors::invalid)?,
            public_key,
            hosts: hosts.collect::<Result<_, _>>().map_err(errors::invalid)?,
            addresses: addresses.unwrap_or_default(),
            node_id: NodeId(request.node_id),
        })
    }

    /// The identity that this same request has created before, if its response was lost.
    pub(super) fn earlier_join<'a>(
        &self,
        token: &TokenRecord,
        identities: &'a [Arc<IdentityRecord>],
    ) -> Result<Option<&'a IdentityRecord>, Status> {
        let same_key = |identity: &&IdentityRecord| identity.public_key == self.public_key;
        match identities.iter().map(Arc::as_ref).find(same_key) {
            Some(other) if other.token_id != Some(token.id) || other.name != self.name => {
                Err(name_refusal(format!(
                    "an interrupted attempt has already joined with this key, as `{}`; repeat it \
                     with the same token and name, or remove that identity first",
                    other.name
                )))
            }
            earlier => Ok(earlier),
        }
    }

    /// The record of the new identity. Its role and labels come from the token alone.
    pub(super) fn record(
        &self,
        token: &TokenRecord,
        identities: &[Arc<IdentityRecord>],
        now: u64,
    ) -> Result<IdentityRecord, Status> {
        let mut hosts: Vec<String> = self.hosts.iter().map(Host::to_string).collect();
        let mut addresses = self.addresses.clone();
        match token.role {
            Role::Server if addresses.client.is_none() || addresses.peer.is_none() => {
                return Err(errors::invalid(
                    "this token is for a server; use it with `skein join`",
                ));
            }
            Role::Server => {}
            Role::Agent => {
                drop_those_of_servers(&mut hosts, identities.iter().map(Arc::as_ref));
                (addresses.client, addresses.peer) = (None, None);
            }
            Role::Admin | Role::Viewer | Role::Monitor | Role::Xds => {
                (hosts, addresses) = Default::default()
            }
        }
        Ok(IdentityRecord {
            id: IdentityId::generate(),
            role: token.role,
            name: self.name.clone(),
            labels: token.labels.clone(),
            public_key: self.public_key.clone(),
            hosts,
            node_id: token.role.is_node().then_some(self.node_id),
            addresses,
            token_id: Some(token.id),
            created_at: now,
        })
    }
}

/// Checks that the holder of `token` may take `name`. `is_selected` returns whether the config
/// selects a node by that name, and so would send it that node's Secrets.
///
/// Returns the node that has the name, if the token allows replacing it.
pub(super) fn check_name(
    name: &NodeName,
    token: &TokenRecord,
    identities: &[Arc<IdentityRecord>],
    is_selected: impl FnOnce() -> bool,
) -> Result<Option<IdentityRecord>, Status> {
    let granted = token.labels.get(NAME_LABEL);
    if let Some(granted) = granted.filter(|granted| *granted != name.as_str()) {
        return Err(name_refusal(format!(
            "this token is for the name `{granted}`, not `{name}`; pass --name {granted}"
        )));
    }
    let has_name = |other: &&IdentityRecord| other.role.is_node() && other.name == *name;
    let holder = identities
        .iter()
        .map(Arc::as_ref)
        .find(has_name)
        .filter(|_| token.role.is_node());
    let may_replace = |other: &IdentityRecord| {
        let is_compared = |(key, _): &(&String, &String)| *key != NAME_LABEL;
        let has_same_labels = other
            .labels
            .iter()
            .filter(is_compared)
            .eq(token.labels.iter().filter(is_compared));
        let is_reserved = other.labels.contains_key(NAME_LABEL) && granted.is_none();
        token.replace && other.role == token.role && has_same_labels && !is_reserved
    };
    if !holder.is_none_or(may_replace) {
        return Err(name_refusal(format!(
            "a node named `{name}` already exists; if that is this machine, start it with the data \
             directory that it had; otherwise choose another --name, or if that node is gone for \
             good, first run `skein member remove {name}`"
        )));
    }
    if token.role == Role::Agent && granted.is_none() && is_selected() {
        return Err(name_refusal(format!(
            "the config selects a node named `{name}`, and this token does not grant that name; \
             create one with `--label {NAME_LABEL}={name}`, or choose another --name"
        )));
    }
    Ok(holder.cloned())
}

fn name_refusal(message: String) -> Status {
    errors::refusal(Code::AlreadyExists, "name", message)
}

#[cfg(test)]
mod tests {
    use mesh_identity::{Fingerprint, KeyPair, TOKEN_TTL_DEFAULT, Token, TokenGrant};

    use super::*;

    fn token(role: Role, labels: &[(&str, &str)]) -> TokenRecord {
        let labels = labels.iter().map(|(k, v)| (k.to_string(), v.to_string()));
        let grant = TokenGrant {
            replace: false,
            role,
            labels: labels.collect(),
            ttl: TOKEN_TTL_DEFAULT,
            uses: 1,
        };
        TokenRecord::new(&Token::generate([], Fingerprint([0; 32])), grant, 0)
    }

    fn request(token: &TokenRecord, name: &str, hosts: &[&str]) -> JoinRequest {
        let (key, address) = (KeyPair::generate(), "10.0.0.1:1".parse().ok());
        let addresses = Addresses {
            client: address.clone(),
            peer: address.clone(),
            gossip: address,
        };
        JoinRequest {
            public_key: key.public_key().to_der().into(),
            signature: key.sign(Proof::Join(token.id)).into(),
            name: name.to_owned(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            addresses: Some(addresses.to_api()),
            ..JoinRequest::default()
        }
    }

    fn applicant(token: &TokenRecord, name: &str, hosts: &[&str]) -> Applicant {
        Applicant::verify(&request(token, name, hosts), token.id).unwrap()
    }

    #[test]
    fn rejects_a_signature_for_another_token_and_malformed_hosts() {
        let (token, other) = (token(Role::Agent, &[]), token(Role::Agent, &[]));
        assert!(Applicant::verify(&request(&token, "a", &[]), other.id).is_err());
        assert!(Applicant::verify(&request(&token, "a", &["*.example"]), token.id).is_err());
        assert!(Applicant::verify(&request(&token, "a\n", &[]), token.id).is_err());
    }

    #[test]
    fn a_repeated_request_finds_its_identity_only_with_the_same_token() {
        let (token, other) = (token(Role::Admin, &[]), token(Role::Viewer, &[]));
        let applicant = applicant(&token, "ann", &["a.example"]);
        let identities = [Arc::new(applicant.record(&token, &[], 0).unwrap())];
        assert!(identities[0].hosts.is_empty());
        let earlier = applicant.earlier_join(&token, &identities).unwrap();
        assert_eq!(earlier, Some(&*identities[0]));
        assert!(applicant.earlier_join(&other, &identities).is_err());
    }

    #[test]
    fn an_agent_gets_neither_the_host_nor_the_name_of_another_node() {
        let (server, agent) = (token(Role::Server, &[]), token(Role::Agent, &[]));
        let hosts = ["n1.example", "m1.example.", "10.0.0.1"];
        let existing = applicant(&server, "n1", &hosts).record(&server, &[], 0);
        let existing = [Arc::new(existing.unwrap())];
        let hosts = [
            "N1",
            "N1.example.",
            "m1.example",
            "::ffff:10.0.0.1",
            "a1.example",
        ];
        let joining = applicant(&agent, "a1", &hosts);
        let record = joining.record(&agent, &existing, 0).unwrap();
        assert_eq!(record.hosts, ["a1.example"]);
        assert_eq!(record.addresses.client, None);

        let may_take = |token: &TokenRecord, name: &str| {
            check_name(&name.parse().unwrap(), token, &existing, || name == "edge").is_ok()
        };
        let named = token(Role::Agent, &[(NAME_LABEL, "edge")]);
        let names = ["n1", "edge", "a1"];
        assert_eq!(names.map(|it| may_take(&agent, it)), [false, false, true]);
        assert_eq!(names.map(|it| may_take(&named, it)), [false, true, false]);
        assert!(may_take(&token(Role::Admin, &[]), "n1"));
    }
}
