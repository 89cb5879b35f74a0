//! The secrets of a mesh that does not exist yet, with which all its machines can start at once.

use std::time::Duration;

use model::HostPort;

use crate::ca::{CaError, CaRecord};
use crate::certificate::Certificate;
use crate::id::{Role, TrustDomain};
use crate::key::KeyPair;
use crate::record::Labels;
use crate::recovery::RecoveryKey;
use crate::token::{FoundingPlan, PlannedToken, Provisioning, Token};
use crate::token_record::{TokenGrant, TokenRecord, hash};

/// The tokens of nodes stay in machine images, so they last as long as the trust anchor.
const NODE_TOKEN_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const ADMIN_TOKEN_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The settings of the future mesh.
#[derive(Debug, Clone)]
pub struct ProvisioningOptions {
    /// The client address of each first server.
    pub servers: Vec<HostPort>,
    /// The trust domain; `None` generates one.
    pub trust_domain: Option<TrustDomain>,
    /// The lifetime of certificates.
    pub certificate_ttl: Duration,
    /// For how long the servers' token can found the mesh.
    pub found_within: Duration,
}

/// The secrets of the future mesh.
#[derive(Debug)]
pub struct Provisioned {
    /// For every server.
    pub server: Token,
    /// For every agent.
    pub agent: Token,
    /// For the first login.
    pub admin: Token,
    /// For applications.
    pub anchor: Certificate,
    /// For restoring backups.
    pub recovery_key: RecoveryKey,
}

impl Provisioned {
    /// Generates all secrets.
    pub fn generate(options: ProvisioningOptions, now: u64) -> Result<Self, CaError> {
        let (root_key, recovery_key) = (KeyPair::generate(), RecoveryKey::generate());
        // Clients know a root by its name and key, so the founder can sign it again with the domain
        // that it generates. Two meshes from one plan then refuse each other's nodes.
        let domain = (options.trust_domain.clone()).unwrap_or_else(TrustDomain::generate);
        let (ca, _) = CaRecord::with_key(root_key.clone(), domain, options.certificate_ttl, now)?;
        let mut tokens = Vec::new();
        let [mut server, mut agent, admin] = [Role::Server, Role::Agent, Role::Admin].map(|role| {
            let token = Token::generate(options.servers.clone(), ca.active_root().fingerprint());
            tokens.push(PlannedToken {
                id: token.id,
                role,
                secret_hash: hash(&token.secret.0),
            });
            token
        });
        agent.provisioning = Some(Provisioning::Wait);
        server.provisioning = Some(Provisioning::Found(Box::new(FoundingPlan {
            root_key,
            trust_domain: options.trust_domain,
            certificate_ttl_seconds: options.certificate_ttl.as_secs(),
            expires_at: now.saturating_add(options.found_within.as_secs()),
            tokens,
            recovery_key: recovery_key.public_key(),
        })));
        Ok(Self {
            server,
            agent,
            admin,
            anchor: ca.active_root().clone(),
            recovery_key,
        })
    }
}

impl PlannedToken {
    /// Its record in a mesh that is founded at `now`.
    pub fn record(&self, now: u64) -> TokenRecord {
        let is_node = self.role.is_node();
        let grant = TokenGrant {
            role: self.role,
            labels: Labels::new(),
            ttl: if is_node {
                NODE_TOKEN_TTL
            } else {
                ADMIN_TOKEN_TTL
            },
            uses: u32::from(!is_node),
            replace: is_node,
        };
        TokenRecord::with_hash(self.id, self.secret_hash.clone(), grant, now)
    }
}
