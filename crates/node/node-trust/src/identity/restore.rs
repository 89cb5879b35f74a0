//! Prepares the identities of a mesh that is restored from a snapshot, or recovered from one node.
//!
//! The new mesh has one server. All former ones are removed, so that they cannot come back with
//! their old logs, and their names are free. The CA, the agents and the logins stay, unless
//! `new_ca` replaces them.

pub mod new_ca;

use std::path::Path;

use mesh_identity::{
    Addresses, Credentials, CredentialsDir, DirectoryError, IdentityId, IdentityRecord, KeyPair,
    Labels, Profile, RecoveryKey, Removals, Role, record_key, unix_now,
};
use model::{MeshId, NodeName};
use node_base::options::fleet::AdvertisedHost;
use store_mvcc::{Command, Image, Machine, Proposal};
use tonic::Status;

use crate::identity::stored::{self, Versioned};
use crate::identity::{ca_state, succession};
use crate::records::{self, Change};
use crate::secrets::data_keys::{DataKeyFile, DataKeys};
use crate::secrets::missing::Undecryptable;

/// The identities of a mesh cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum IdentityRestoreError {
    /// The data keys are missing, or do not decrypt the CA.
    #[error("the key of the mesh's CA cannot be decrypted")]
    NoDataKey,
    /// An agent has the new server's name.
    #[error("an agent is named {0}; choose another --name")]
    NameTaken(NodeName),
    /// The records are unusable.
    #[error("failed to restore the mesh's CA: {0}")]
    Records(String),
}

/// Whether `image` is the state of a mesh with the built-in CA.
pub fn has_builtin_ca(image: &Image) -> bool {
    records::get(image, record_key::CA).is_some()
}

/// The number of agents that a mesh restored from `image` would contact.
pub fn count_agents(image: &Image) -> usize {
    let identities = stored::identities(image).into_iter();
    identities.filter(|it| it.role == Role::Agent).count()
}

/// Removes the identities of all servers but `survivor`.
pub fn remove_other_servers(image: Image, survivor: IdentityId) -> Image {
    remove(image, |it| it.role == Role::Server && it.id != survivor)
}

fn remove(image: Image, is_removed: impl Fn(&IdentityRecord) -> bool) -> Image {
    let removals = Versioned::<Removals>::get(&image, record_key::REMOVALS);
    let mut removals = removals.unwrap_or_default().value;
    let mut change = Change::new();
    for identity in stored::identities(&image).into_iter().filter(is_removed) {
        removals.add(&identity, unix_now());
        change = change.delete(&record_key::identity(identity.id));
    }
    for id in stored::departures(&image) {
        change = change.delete(&stored::departure_key(id));
    }
    apply(image, change.put(record_key::REMOVALS, &removals, None))
}

/// The settings of a restored mesh's first server.
#[derive(Debug)]
pub struct RestoreOptions<'a> {
    /// Its name.
    pub name: NodeName,
    /// Its host. Unless that was given, it is detected again when the server starts.
    pub advertise: Option<AdvertisedHost>,
    /// Lets agents follow even if the CA was rotated after the snapshot.
    pub recovery_key: Option<&'a RecoveryKey>,
    /// The original mesh lives on, and keeps its agents.
    pub is_copy: bool,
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
        options: RestoreOptions<'_>,
    ) -> Result<Self, IdentityRestoreError> {
        let RestoreOptions {
            name,
            advertise,
            recovery_key,
            is_copy,
        } = options;
        let missing = Undecryptable::find(&image, keys).records;
        let is_usable = !missing
            .iter()
            .any(|key| key.starts_with(record_key::PREFIX));
        let keys = keys.filter(|_| is_usable).map(DataKeys::read_only);
        let keys = keys.ok_or(IdentityRestoreError::NoDataKey)?;
        let gossip_keys = ca_state::gossip_keys(&image, &keys).map_err(unusable)?;
        // A copy must not hold a proof that it succeeds the original.
        let restart = succession::restart_ca(&image, &keys, recovery_key.filter(|_| !is_copy));
        let image = apply(image, restart.map_err(unusable)?);
        let is_advertise_detected = Some(advertise.as_ref().is_none_or(|it| it.is_detected));
        let (key, advertise) = (KeyPair::generate(), advertise.map(|it| it.host.to_string()));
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
        let image = remove(image, |it| {
            it.role == Role::Server || (is_copy && it.role == Role::Agent)
        });
        let others = stored::identities(&image);
        if others
            .iter()
            .any(|other| other.role.is_node() && other.name == server.name)
        {
            return Err(IdentityRestoreError::NameTaken(server.name));
        }
        let change = stored::add_identity(Change::new(), &image, &server);
        let image = apply(image, change);
        let certificate = ca_state::issue(&image, &keys, server.subject(), unix_now());
        let credentials = Credentials {
            profile: Profile {
                is_advertise_detected,
                ..Profile::of(&server, advertise)
            },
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

fn unusable(status: Status) -> IdentityRestoreError {
    IdentityRestoreError::Records(status.message().to_owned())
}

fn apply(image: Image, change: Change) -> Image {
    execute(image, change.into_command())
}

fn execute(image: Image, command: Command) -> Image {
    let mut machine = Machine::from_image(image);
    let outcome = machine.apply(&Proposal::internal(command));
    outcome
        .result
        .expect("the command was prepared for this image");
    machine.image()
}
