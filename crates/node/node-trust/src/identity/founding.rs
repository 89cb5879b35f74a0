//! Founds a mesh with the built-in CA, in two steps that each survive a crash.
//!
//! [`found_mesh`] writes the first records to a file, and then the node's credentials. The running
//! node commits those records, enables authentication and deletes the file, before it serves any
//! client.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_identity::{
    AnchorRecord, CaError, CaKeys, CaRecord, Credentials, CredentialsDir, DirectoryError,
    FoundingPlan, GossipKeys, GossipRecord, IdentityId, IdentityRecord, KeyPair, Labels, Profile,
    RecoveryPublicKey, Removals, Role, TOKEN_TTL_DEFAULT, Token, TokenGrant, TokenRecord, Trust,
    TrustDomain, record_key, unix_now,
};
use model::{MeshId, NodeId};
use node_base::options::NodeOptions;
use serde::{Deserialize, Serialize};
use store_disk::DataDir;
use tonic::Status;

use crate::identity::authority::Authority;
use crate::identity::{own_record, stored, users};
use crate::legacy;
use crate::records::{self, Change, Records};

/// The file's name in the data directory.
const FILE: &str = "founding";
/// With the founder, enough for a mesh of five servers.
pub const FIRST_TOKEN_USES: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Attempts fail until this node has elected itself and has a data key, which takes less time.
const QUIET_ATTEMPTS: u32 = 100;

/// The settings of a new mesh.
#[derive(Debug, Clone)]
pub struct FoundingOptions {
    /// The trust domain of its SPIFFE ids; `None` generates one.
    pub trust_domain: Option<TrustDomain>,
    /// The lifetime of its certificates.
    pub certificate_ttl: Duration,
}

/// A mesh could not be founded.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// The data directory already belongs to a mesh.
    #[error(
        "{} already belongs to a mesh; use an empty --data-dir, or start this node with \
         `skein node` and run `skein ca adopt`",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The data directory cannot be opened.
    #[error(transparent)]
    DataDir(#[from] store_disk::OpenError),
    /// The CA cannot be created with these settings.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// The credentials cannot be saved.
    #[error(transparent)]
    Credentials(#[from] DirectoryError),
    /// The file with the first records cannot be read or written.
    #[error("failed to access {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Sets up the data directory as the first server of a new mesh, and returns a token for more
/// servers. The mesh exists once the node runs. Blocks.
///
/// # Errors
/// [`FoundingError`]. The call can be repeated.
pub fn found_mesh(options: &NodeOptions, mesh: &FoundingOptions) -> Result<Token, FoundingError> {
    let root_key = KeyPair::generate();
    let server = options.addresses.client.advertise.clone();
    let token = Token::generate([server], root_key.public_key().fingerprint());
    let grant = TokenGrant {
        role: Role::Server,
        labels: Labels::new(),
        ttl: TOKEN_TTL_DEFAULT,
        uses: FIRST_TOKEN_USES,
        replace: false,
    };
    let record = TokenRecord::new(&token, grant, unix_now());
    found(options, mesh, root_key, vec![record], None)?;
    Ok(token)
}

/// Gives a recovery key to the mesh that [`found_mesh`] has set up, before its node first runs. This
/// is a step of its own, so that no interruption leaves a mesh with a key that its user never saw.
/// Blocks.
///
/// # Errors
/// [`FoundingError`].
pub fn add_initial_recovery_key(
    data_dir: &Path,
    key: RecoveryPublicKey,
) -> Result<(), FoundingError> {
    let mut founding = Founding::read(data_dir).map_err(|source| file_error(data_dir, source))?;
    (founding.recovery_key, founding.is_recovery_key_initial) = (Some(key), true);
    founding.save(data_dir)
}

/// Like [`found_mesh`], without a token.
///
/// # Errors
/// [`FoundingError`]. The call can be repeated.
pub fn found_standalone_mesh(
    options: &NodeOptions,
    mesh: &FoundingOptions,
) -> Result<(), FoundingError> {
    found(options, mesh, KeyPair::generate(), Vec::new(), None)
}

/// Like [`found_mesh`], with the keys and tokens that `skein provision` has made.
///
/// # Errors
/// [`FoundingError`]. The call can be repeated.
pub fn found_planned_mesh(options: &NodeOptions, plan: &FoundingPlan) -> Result<(), FoundingError> {
    let mesh = FoundingOptions {
        trust_domain: plan.trust_domain.clone(),
        certificate_ttl: Duration::from_secs(plan.certificate_ttl_seconds),
    };
    let tokens = plan.tokens.iter().map(|it| it.record(unix_now())).collect();
    found(
        options,
        &mesh,
        plan.root_key.clone(),
        tokens,
        Some(plan.recovery_key.clone()),
    )
}

fn found(
    options: &NodeOptions,
    mesh: &FoundingOptions,
    root_key: KeyPair,
    tokens: Vec<TokenRecord>,
    recovery_key: Option<RecoveryPublicKey>,
) -> Result<(), FoundingError> {
    let now = unix_now();
    let trust_domain = (mesh.trust_domain.clone()).unwrap_or_else(TrustDomain::generate);
    let (ca, ca_keys) = CaRecord::with_key(root_key, trust_domain, mesh.certificate_ttl, now)?;
    let data_dir = DataDir::open(&options.data_dir)?;
    let directory = CredentialsDir::of_node(&options.data_dir);
    if data_dir.mesh().is_some() || data_dir.commitment().is_some() || directory.is_set_up() {
        return Err(FoundingError::NotEmpty(options.data_dir.clone()));
    }
    let key = KeyPair::generate();
    let mut founder = server_record(options, data_dir.identity().node_id, &key, now);
    // A provisioned founder holds the servers' token, like the others.
    founder.token_id = tokens
        .iter()
        .find(|it| it.role == Role::Server && it.replace)
        .map(|it| it.id);
    let mesh_id = MeshId(rand::random_range(1..=u64::MAX));
    let gossip_keys = GossipKeys::generate();
    let credentials = Credentials {
        profile: Profile::of(
            &founder,
            Some(options.addresses.peer.advertise.host().to_string()),
        ),
        certificate: ca.issue(&ca_keys, founder.subject(), now)?,
        trust: Trust::new(mesh_id, 0, &ca, [&founder], Removals::default()),
        gossip_keys: Some(gossip_keys.clone()),
        key,
    };
    let founding = Founding {
        ca,
        ca_keys: ca_keys.to_secret(),
        gossip_keys,
        founder,
        tokens,
        recovery_key,
        is_recovery_key_initial: false,
    };
    founding.save(&options.data_dir)?;
    Ok(directory.save(&credentials)?)
}

/// The record of a server that joins without a token.
pub fn server_record(
    options: &NodeOptions,
    node_id: NodeId,
    key: &KeyPair,
    now: u64,
) -> IdentityRecord {
    IdentityRecord {
        id: IdentityId::generate(),
        role: Role::Server,
        name: options.name.clone(),
        labels: Labels::new(),
        public_key: key.public_key(),
        hosts: own_record::hosts(options),
        node_id: Some(node_id),
        addresses: own_record::addresses(options),
        token_id: None,
        created_at: now,
    }
}

/// The first records of a mesh, until they are committed. There is no `Debug`, as it holds keys.
#[derive(Serialize, Deserialize)]
pub struct Founding {
    ca: CaRecord,
    ca_keys: String,
    gossip_keys: GossipKeys,
    founder: IdentityRecord,
    #[serde(default)]
    tokens: Vec<TokenRecord>,
    recovery_key: Option<RecoveryPublicKey>,
    #[serde(default)]
    is_recovery_key_initial: bool,
}

impl Founding {
    /// The unfinished founding of the identity `id`. One that was interrupted before it wrote its
    /// credentials does not count, because the directory may have joined another mesh since.
    pub fn load(data_dir: &Path, id: IdentityId) -> Result<Option<Self>, FoundingError> {
        match Self::read(data_dir) {
            Ok(founding) => Ok((founding.founder.id == id).then_some(founding)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(file_error(data_dir, source)),
        }
    }

    fn read(data_dir: &Path) -> io::Result<Self> {
        let json = std::fs::read(data_dir.join(FILE))?;
        let parsed = serde_json::from_slice(&json)
            .and_then(|stored| serde_json::from_value(legacy::upgrade_founding(stored)));
        // A parser's error could quote a key.
        parsed.map_err(|_| {
            io::Error::other("it is damaged; move the data directory aside and start again")
        })
    }

    fn save(&self, data_dir: &Path) -> Result<(), FoundingError> {
        let json = serde_json::to_vec(self).expect("records are plain data");
        let saved = atomic_file::replace(&data_dir.join(FILE), &json);
        saved.map_err(|source| file_error(data_dir, source))
    }

    /// Returns once the mesh has its records and authenticates its clients.
    pub async fn finish(&self, authority: &Authority, data_dir: &Path) {
        let mut attempts = 0;
        while let Err(status) = self.try_finish(authority, data_dir).await {
            attempts += 1;
            if attempts == QUIET_ATTEMPTS {
                tracing::error!(
                    error = status.message(),
                    "failed to found the mesh; retrying"
                );
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        tracing::info!(trust_domain = %self.ca.trust_domain, "founded a mesh with the built-in CA");
    }

    async fn first_records(&self, records: &Records) -> Result<Change, Status> {
        let keys = CaKeys::from_secret(&self.ca_keys).ok();
        let anchor = keys.and_then(|keys| AnchorRecord::of_active_root(&self.ca, &keys).ok());
        let (anchor, key) = anchor.ok_or_else(|| Status::internal("the root's key is damaged"))?;
        let anchor_key = records.seal(record_key::ANCHOR, &key.to_pem()).await?;
        let ca_keys = records.seal(record_key::CA, &self.ca_keys).await?;
        let gossip_keys = self.gossip_keys.to_secret();
        let gossip_keys = records.seal(record_key::GOSSIP, &gossip_keys).await?;
        let mut change = Change::new()
            .expect(record_key::CA, 0)
            .put(record_key::CA, &self.ca, Some(ca_keys))
            .put(record_key::ANCHOR, &anchor, Some(anchor_key))
            .put(
                record_key::GOSSIP,
                &GossipRecord::new(unix_now()),
                Some(gossip_keys),
            );
        for token in &self.tokens {
            change = change.put(&record_key::token(token.id), token, None);
        }
        if let Some(key) = &self.recovery_key {
            change = change.put(record_key::RECOVERY, key, None);
            if self.is_recovery_key_initial {
                change = change.put(record_key::INITIAL_RECOVERY, key, None);
            }
        }
        Ok(change)
    }

    async fn try_finish(&self, authority: &Authority, data_dir: &Path) -> Result<(), Status> {
        let records = &authority.records;
        let image = records.image().await?;
        if records::get(&image, record_key::CA).is_none() {
            let change = self.first_records(records).await?;
            // This conflicts only with an earlier attempt that did commit.
            (records.commit(stored::add_identity(change, &image, &self.founder))).await?;
        }
        users::set_up(&authority.server, &authority.limits).await?;
        // If the file came back after a power loss, this node could found the mesh a second time.
        let path = data_dir.join(FILE);
        let deleted = lifecycle::block_in_place(|| {
            std::fs::remove_file(&path).or_else(|error| match error.kind() {
                io::ErrorKind::NotFound => Ok(()),
                _ => Err(error),
            })?;
            std::fs::File::open(data_dir)?.sync_all()
        });
        deleted.map_err(|source| Status::internal(file_error(data_dir, source).to_string()))
    }
}

fn file_error(data_dir: &Path, source: io::Error) -> FoundingError {
    let path = data_dir.join(FILE);
    FoundingError::File { path, source }
}
