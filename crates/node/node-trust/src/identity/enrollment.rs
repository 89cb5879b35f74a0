//! The `Enrollment` service: joining with a token, and renewing with a pinned key.
//!
//! Its callers have no certificate, so each call proves a token or a key before it does any work.

mod applicant;
mod quorum;

use std::sync::Arc;
use std::time::Duration;

use control_api::identity as api;
use control_api::identity::enrollment_server::Enrollment;
use mesh_identity::{IdentityId, IdentityRecord, Proof, Role, TokenRecord, unix_now};
use model::{HostPort, NodeName};
use proxy_config::{ConfigSet, SelectorTerms};
use store_mvcc::Image;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::{Code, Request, Response, Status};

use self::applicant::{Applicant, check_name};
use crate::identity::authority::Authority;
use crate::identity::{ca_state, errors, hosts, removal, stored, tokens};
use crate::records::Change;

/// How long a joining server's peer port may take to accept a connection.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node must have been silent before another may take its name.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(5);
/// A server without a quorum may have missed a rotation. It renews only after this delay, in which
/// the client also asks other servers.
const STALE_RENEWAL_DELAY: Duration = Duration::from_millis(700);

/// Reads the configs that nodes run as of an image: two during a staged roll-out. It blocks.
pub type ServedConfigs = Arc<dyn Fn(&Image) -> Vec<ConfigSet> + Send + Sync>;

#[derive(Clone)]
pub struct EnrollmentService {
    authority: Authority,
    own_id: IdentityId,
    configs: ServedConfigs,
    selectors: Arc<parking_lot::Mutex<SelectorTerms>>,
    /// Joins conflict with each other, so each server makes one at a time.
    join_permit: Arc<Mutex<()>>,
}

impl EnrollmentService {
    pub fn new(authority: Authority, own_id: IdentityId, configs: ServedConfigs) -> Self {
        Self {
            authority,
            own_id,
            configs,
            selectors: Arc::default(),
            join_permit: Arc::default(),
        }
    }

    /// Returns the node that must be removed first, if the token may take its name.
    fn check_name(
        &self,
        image: &Image,
        identities: &[Arc<IdentityRecord>],
        token: &TokenRecord,
        name: &NodeName,
    ) -> Result<Option<IdentityRecord>, Status> {
        let is_selected = || {
            lifecycle::block_in_place(|| {
                let configs = (self.configs)(image);
                let mut selectors = self.selectors.lock();
                configs.iter().any(|config| {
                    selectors.advance(config);
                    selectors.mentions(name)
                })
            })
        };
        let holder = check_name(name, token, identities, is_selected)?;
        if holder
            .iter()
            .any(|it| self.authority.presence.silence(it.id) < REPLACEABLE_AFTER)
        {
            let message =
                format!("the node `{name}` is not down yet; stop it, or choose another --name");
            return Err(errors::error(Code::Unavailable, message));
        }
        Ok(holder)
    }

    /// Removes the node whose name `applicant` takes, once nothing else can refuse the join.
    async fn remove_predecessor(
        &self,
        proof: Option<&api::TokenProof>,
        applicant: &Applicant,
    ) -> Result<(), Status> {
        let (image, now) = (self.authority.records.image().await?, unix_now());
        let (token, identities) = (
            tokens::authenticate(&image, proof)?.value,
            self.authority.identities(&image),
        );
        if applicant.earlier_join(&token, &identities)?.is_some() {
            return Ok(());
        }
        tokens::check_usable(&token, now)?;
        applicant.record(&token, &identities, now)?;
        let Some(predecessor) = self.check_name(&image, &identities, &token, &applicant.name)?
        else {
            return Ok(());
        };
        tracing::warn!(name = %applicant.name, "a new machine replaces a node that is down");
        removal::remove(&self.authority, &predecessor).await?;
        self.authority.record_removal("ReplaceNode", &predecessor);
        Ok(())
    }

    /// The change that admits `applicant`, and the response. Everything that can fail comes before
    /// the change, so that a failure costs no use of the token.
    fn prepare_join(
        &self,
        image: &Image,
        proof: Option<&api::TokenProof>,
        applicant: &Applicant,
    ) -> Result<(Change, api::JoinResponse), Status> {
        let (authority, now) = (&self.authority, unix_now());
        let mut token = tokens::authenticate(image, proof)?;
        let identities = authority.identities(image);
        let (change, identity) = match applicant.earlier_join(&token.value, &identities)? {
            Some(identity) => (Change::new(), identity.clone()),
            None => {
                tokens::check_usable(&token.value, now)?;
                if self
                    .check_name(image, &identities, &token.value, &applicant.name)?
                    .is_some()
                {
                    let message = "the node that had this name is still being removed";
                    return Err(errors::error(Code::Unavailable, message));
                }
                stored::check_capacity(identities.len())?;
                let mut identity = applicant.record(&token.value, &identities, now)?;
                identity.node_id = (identity.node_id)
                    .and_then(|node_id| authority.unclaimed_node_id(image, node_id));
                token.value.record_use(now);
                let change = stored::add_identity(token.update(), image, &identity);
                (change, identity)
            }
        };
        let certificate = ca_state::issue(image, &authority.keys, identity.subject(), now)?;
        let gossip_keys = match identity.role.is_node() {
            true => Some(ca_state::gossip_keys(image, &authority.keys)?.to_api()),
            false => None,
        };
        let response = api::JoinResponse {
            identity: Some(identity.to_api()),
            certificate: certificate.pem().to_owned(),
            trust: authority.trust(image)?.to_json().into(),
            gossip_keys,
            server_time: now,
        };
        Ok((change, response))
    }

    /// The identity `id`, with the image that has it. Only an unknown id needs a leader.
    async fn find(&self, id: IdentityId) -> Result<(Image, IdentityRecord), Status> {
        let image = self.authority.records.local_image();
        if let Some(identity) = stored::identity(&image, id) {
            return Ok((image, identity.value));
        }
        if self.authority.registry()?.trust.removals.get(id).is_some() {
            return Err(errors::removed());
        }
        let image = self.authority.records.image().await?;
        let identity = stored::identity(&image, id).ok_or_else(errors::removed)?;
        Ok((image, identity.value))
    }
}

impl Enrollment for EnrollmentService {
    async fn check(
        &self,
        request: Request<api::CheckRequest>,
    ) -> Result<Response<api::CheckResponse>, Status> {
        let request = request.into_inner();
        let image = quorum::image(&self.authority, request.token.as_ref()).await?;
        let token = tokens::authenticate(&image, request.token.as_ref())?.value;
        tokens::check_usable(&token, unix_now())?;
        if !request.name.is_empty() {
            let name = request.name.parse().map_err(errors::invalid)?;
            self.check_name(&image, &self.authority.identities(&image), &token, &name)?;
        }
        let mut peer_error = String::new();
        if token.role == Role::Server && !request.peer_address.is_empty() {
            let address = request.peer_address.parse().map_err(errors::invalid)?;
            peer_error = dial_back(&address).await.err().unwrap_or_default();
        }
        let own = stored::identity(&image, self.own_id);
        Ok(Response::new(api::CheckResponse {
            role: token.role.to_api(),
            labels: token.labels,
            server_time: unix_now(),
            peer_error,
            server: own.map(|own| own.value.addresses.to_api()),
        }))
    }

    async fn join(
        &self,
        request: Request<api::JoinRequest>,
    ) -> Result<Response<api::JoinResponse>, Status> {
        let request = request.into_inner();
        let proof = request.token.as_ref();
        let token = tokens::authenticate(&quorum::image(&self.authority, proof).await?, proof)?;
        let applicant = Applicant::verify(&request, token.value.id)?;
        let _permit = self.join_permit.lock().await;
        if token.value.replace {
            self.remove_predecessor(proof, &applicant).await?;
        }
        let prepare = |image: &Image| self.prepare_join(image, proof, &applicant);
        let response = self.authority.transact(prepare).await?;
        tracing::info!(
            name = %applicant.name,
            role = %token.value.role,
            token = %token.value.id,
            "an identity joined the mesh"
        );
        Ok(Response::new(response))
    }

    async fn renew(
        &self,
        request: Request<api::RenewRequest>,
    ) -> Result<Response<api::RenewResponse>, Status> {
        let request = request.into_inner();
        let id = request.identity_id.parse().map_err(errors::invalid)?;
        let (image, mut identity) = self.find(id).await?;
        if !(identity.public_key).verifies(Proof::Renew(id), &request.signature) {
            let message = "the request is not signed with the identity's key";
            return Err(errors::error(Code::Unauthenticated, message));
        }
        if identity.role == Role::Xds {
            // Otherwise a leaked bootstrap would outlive its certificate.
            let message = "an xDS identity cannot be renewed; run `skein xds bootstrap` again";
            return Err(errors::error(Code::PermissionDenied, message));
        }
        if !self.authority.server.store().status().quorum {
            tokio::time::sleep(STALE_RENEWAL_DELAY).await;
        }
        let registry = self.authority.registry()?;
        if identity.role == Role::Agent {
            // A server may have moved to the agent's former address.
            hosts::drop_those_of_servers(&mut identity.hosts, registry.nodes());
        }
        let now = unix_now();
        let certificate = ca_state::issue(&image, &self.authority.keys, identity.subject(), now)?;
        // The registry may not have caught up with a rotation in this image.
        let trust = match certificate.is_signed_by(&registry.trust.active_root) {
            true => registry.trust_json.clone(),
            false => self.authority.trust(&image)?.to_json().into(),
        };
        Ok(Response::new(api::RenewResponse {
            certificate: certificate.pem().to_owned(),
            trust,
            server_time: now,
        }))
    }
}

/// Tests that this server can reach the peer port of one that wants to join.
async fn dial_back(address: &HostPort) -> Result<(), String> {
    let connect = TcpStream::connect(address.to_string());
    match tokio::time::timeout(DIAL_BACK_TIMEOUT, connect).await {
        Ok(connected) => connected.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {DIAL_BACK_TIMEOUT:?}")),
    }
}
