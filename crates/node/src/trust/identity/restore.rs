//! Prepares the identities of a mesh that is restored from a snapshot, or recovered from one node.
//!
//! The new mesh has one server. All former ones are removed, so that they cannot come back with
//! their old logs, and their names are free. The CA, the agents and the logins stay.

use std::path::Path;

use mesh_identity::{
    Addresses, Credentials, CredentialsDir, DirectoryError, IdentityId, IdentityRecord, KeyPair,
    Labels, Profile, Removals, Role, record_key, unix_now,
};
use model::{Host, MeshId, NodeName};
use store_mvcc::{Image, Machine, Proposal};
use tonic::Status;

use crate::trust::identity::ca_state;
use crate::trust::identity::stored::{self, Versioned};
use crate::trust::records::{self, Change};
use crate::trust::secrets::data_keys::{DataKeyFile, DataKeys};

/// The identities of a mesh cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum IdentityRestoreError {
    /// The data keys are missing, or do not decrypt the CA.
    #[error(
        "the mesh has the built-in CA, whose key cannot be decrypted; use a snapshot that was \
         saved with --with-keys, or pass a server's `data-keys` file as --data-key-file"
    )]
    NoDataKey,
    /// An agent or a login has the new server's name.
    #[error("an agent or a login is named {0}; choose another --name")]
    NameTaken(NodeName),
    /// The records are unusable.
    #[error("failed to restore the mesh's CA: {0}")]
    Records(String),
}

/// Whether `image` is the state of a mesh with the built-in CA.
pub fn has_builtin_ca(image: &Image) -> bool {
    records::get(image, record_key::CA).is_some()
}

/// Removes the identities of all servers but `survivor`.
pub fn remove_other_servers(image: Image, survivor: IdentityId) -> Image {
    let is_other = |it: &IdentityRecord| it.role == Role::Server && it.id != survivor;
    let removals = Versioned::<Removals>::get(&image, record_key::REMOVALS);
    let mut removals = removals.unwrap_or_default().value;
    let mut change = Change::new();
    for server in stored::identities(&image).into_iter().filter(is_other) {
        removals.add(&server, unix_now());
        change = change.delete(&record_key::identity(server.id));
    }
    for id in stored::departures(&image) {
        change = change.delete(&stored::departure_key(id));
    }
    apply(image, change.put(record_key::REMOVALS, &removals, None))
}

/// The state of a restored mesh, and the credentials of its only server.
pub struct RestoredServer {
    /// The state to create the mesh from.
    pub image: Image,
    credentials: Credentials,
}

impl RestoredServer {
    /// Replaces the servers in `image` with a new one. It records its addresses when it starts.
    ///
    /// # Errors
    /// [`IdentityRestoreError`].
    pub fn new(
        image: Image,
        keys: Option<&DataKeyFile>,
        name: NodeName,
        advertise: Option<&Host>,
    ) -> Result<Self, IdentityRestoreError> {
        let keys = keys.map(DataKeys::read_only);
        let keys = keys.ok_or(IdentityRestoreError::NoDataKey)?;
        let gossip_keys = ca_state::gossip_keys(&image, &keys);
        let gossip_keys = gossip_keys.map_err(|_| IdentityRestoreError::NoDataKey)?;
        let (key, advertise) = (KeyPair::generate(), advertise.map(Host::to_string));
        let server = IdentityRecord {
            id: IdentityId::generate(),
            role: Role::Server,
            name,
            labels: Labels::new(),
            public_key: key.public_key(),
            hosts: advertise.iter().cloned().collect(),
            node_id: None,
            addresses: Addresses::default(),
            token_id: None,
            created_at: unix_now(),
        };
        let image = remove_other_servers(image, server.id);
        let others = stored::identities(&image);
        if others.iter().any(|other| other.name == server.name) {
            return Err(IdentityRestoreError::NameTaken(server.name));
        }
        let change = stored::add_identity(Change::new(), &image, &server);
        let image = apply(image, change);
        let unusable = |status: Status| IdentityRestoreError::Records(status.message().to_owned());
        let certificate = ca_state::issue(&image, &keys, server.subject(), unix_now());
        let credentials = Credentials {
            profile: Profile::of(&server, advertise),
            certificate: certificate.map_err(unusable)?,
            // The node replaces this with the document of its new mesh id.
            trust: ca_state::trust(&image, MeshId::default()).map_err(unusable)?,
            gossip_keys: Some(gossip_keys),
            key,
        };
        Ok(Self { image, credentials })
    }

    /// Writes the server's credentials to its data directory.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn save_credentials(&self, data_dir: &Path) -> Result<(), DirectoryError> {
        CredentialsDir::of_node(data_dir).save(&self.credentials)
    }
}

fn apply(image: Image, change: Change) -> Image {
    let mut machine = Machine::from_image(image);
    let outcome = machine.apply(&Proposal::internal(change.into_command()));
    outcome.result.expect("the change writes each key once");
    machine.image()
}
