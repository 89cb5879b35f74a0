//! The `Identity` service: tokens, identities and key rotation. The guard has checked the caller's
//! role.

use std::time::Duration;

use control_api::identity as api;
use control_api::identity::identity_server::Identity;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use lifecycle::Shutdown;
use mesh_identity::{IdentityId, Pace, Role, TOKEN_TTL_DEFAULT, TokenGrant, unix_now};
use model::{HostPort, NodeId};
use store_mvcc::Image;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use crate::identity::authority::Authority;
use crate::identity::ca_state::{self, RotationRequest};
use crate::identity::subscription::Subscription;
use crate::identity::tokens::{self, NewToken};
use crate::identity::verifier::MeshCaller;
use crate::identity::xds::NewXdsIdentity;
use crate::identity::{errors, removal, stored, users};
use crate::records::Change;

#[derive(Clone)]
pub struct IdentityService {
    pub authority: Authority,
    /// The client address that this server advertises.
    pub address: HostPort,
    pub shutdown: Shutdown,
}

impl IdentityService {
    /// Records an agent's node id, once. A failure is retried when the agent next subscribes.
    async fn record_node_id(&self, id: IdentityId, node_id: NodeId) {
        let authority = &self.authority;
        let prepare = |image: &Image| {
            let identity = stored::identity(image, id).filter(|it| it.value.node_id.is_none());
            let change = match (identity, authority.unclaimed_node_id(image, node_id)) {
                (Some(mut identity), Some(node_id)) => {
                    identity.value.node_id = Some(node_id);
                    identity.update()
                }
                _ => Change::new(),
            };
            Ok((change, ()))
        };
        if let Err(status) = authority.transact(prepare).await {
            tracing::debug!(reason = status.message(), "failed to record a node id");
        }
    }

    pub(super) async fn require_leader(&self, call: &MetadataMap) -> Result<(), Status> {
        self.authority.records.require_leader(call).await
    }

    pub(super) async fn create(
        &self,
        grant: TokenGrant,
    ) -> Result<Response<api::CreateTokenResponse>, Status> {
        let authority = &self.authority;
        if grant.role != Role::Admin {
            check_adopted(&authority.records.image().await?)?;
        }
        if grant.role == Role::Viewer {
            // An operator may have deleted the viewers' user.
            users::set_up(&authority.server, &authority.limits).await?;
        }
        self.wait_until_listed().await?;
        let now = unix_now();
        let prepare = |image: &Image| {
            let new = NewToken::generate(&authority.trust(image)?, grant.clone(), now);
            Ok((new.store(image, now)?, new))
        };
        let NewToken { token, record } = authority.transact(prepare).await?;
        tracing::info!(id = %record.id, role = %record.role, "created a token");
        Ok(Response::new(api::CreateTokenResponse {
            token: token.encode(),
            info: Some(record.to_api(now)),
        }))
    }

    /// A token names the recorded addresses. If the only server has moved, it would name none that
    /// works until that server has updated its record.
    async fn wait_until_listed(&self) -> Result<(), Status> {
        let mut registry = self.authority.registry.clone();
        let listed =
            registry.wait_for(
                |registry| match registry.as_ref().map(|it| &it.trust.servers[..]) {
                    Some([only]) => only.addresses.client.as_ref() == Some(&self.address),
                    _ => true,
                },
            );
        match tokio::time::timeout(self.authority.limits.request_deadline, listed).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(errors::not_ready()),
        }
    }

    pub(super) async fn request_rotation(
        &self,
        key: &str,
        request: impl Fn(&Image) -> Result<RotationRequest, Status>,
    ) -> Result<u64, Status> {
        let prepare = |image: &Image| {
            check_adopted(image)?;
            let RotationRequest { change, generation } = request(image)?;
            Ok((change, generation))
        };
        let generation = self.authority.transact(prepare).await?;
        tracing::info!(key, generation, "requested a key rotation");
        Ok(generation)
    }
}

impl Identity for IdentityService {
    type WatchStream = BoxStream<'static, Result<api::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let peer = rpc::peer(request.extensions()).ok_or_else(errors::not_ready)?;
        if let Some(MeshCaller { id, record }) = request.extensions().get()
            && record.role == Role::Agent
            && record.node_id.is_none()
            && self.authority.server.store().status().quorum
        {
            let node_id = NodeId(request.get_ref().node_id);
            self.record_node_id(*id, node_id).await;
        }
        let subscription = Subscription {
            peer: peer.clone(),
            registry: self.authority.registry.clone(),
            status: self.authority.server.store().status_watch(),
            shutdown: self.shutdown.clone(),
            sent: None,
        };
        Ok(Response::new(subscription.into_stream().boxed()))
    }

    async fn create_token(
        &self,
        request: Request<api::CreateTokenRequest>,
    ) -> Result<Response<api::CreateTokenResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        self.create(grant_of(request.into_inner())?).await
    }

    async fn list_tokens(
        &self,
        _: Request<api::ListTokensRequest>,
    ) -> Result<Response<api::ListTokensResponse>, Status> {
        let (mut tokens, now) = (
            stored::tokens(&self.authority.records.image().await?),
            unix_now(),
        );
        tokens.retain(|token| !token.is_obsolete(now));
        tokens.sort_by_key(|token| token.created_at);
        let tokens = tokens.iter().map(|token| token.to_api(now)).collect();
        Ok(Response::new(api::ListTokensResponse { tokens }))
    }

    async fn revoke_token(
        &self,
        request: Request<api::RevokeTokenRequest>,
    ) -> Result<Response<api::RevokeTokenResponse>, Status> {
        let (id, now) = (
            request.get_ref().id.parse().map_err(errors::invalid)?,
            unix_now(),
        );
        self.require_leader(request.metadata()).await?;
        let prepare = |image: &Image| tokens::revoke(image, id, now);
        let info = Some(self.authority.transact(prepare).await?.to_api(now));
        tracing::info!(%id, "revoked a token");
        Ok(Response::new(api::RevokeTokenResponse { info }))
    }

    async fn create_xds_identity(
        &self,
        request: Request<api::CreateXdsIdentityRequest>,
    ) -> Result<Response<api::CreateXdsIdentityResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        let new = NewXdsIdentity::parse(request.into_inner())?;
        let prepare = |image: &Image| {
            check_adopted(image)?;
            new.prepare(&self.authority, image)
        };
        let response = self.authority.transact(prepare).await?;
        tracing::info!(name = %new.name, "created an xDS identity");
        Ok(Response::new(response))
    }

    async fn list_identities(
        &self,
        _: Request<api::ListIdentitiesRequest>,
    ) -> Result<Response<api::ListIdentitiesResponse>, Status> {
        let mut identities = stored::identities(&self.authority.best_image().await);
        identities.sort_by(|a, b| a.name.cmp(&b.name));
        let identities = identities.iter().map(|it| it.to_api()).collect();
        Ok(Response::new(api::ListIdentitiesResponse { identities }))
    }

    async fn remove_identity(
        &self,
        request: Request<api::RemoveIdentityRequest>,
    ) -> Result<Response<api::RemoveIdentityResponse>, Status> {
        let id = request.get_ref().id.parse().map_err(errors::invalid)?;
        let caller = request.extensions().get::<MeshCaller>();
        if caller.is_some_and(|caller| {
            !matches!(caller.role(), Role::Server | Role::Admin) && caller.id != id
        }) {
            let message = "this role may remove only its own login or node";
            return Err(errors::error(Code::PermissionDenied, message));
        }
        self.require_leader(request.metadata()).await?;
        let image = self.authority.records.image().await?;
        let identity = stored::identity(&image, id).ok_or_else(|| {
            let message = format!("no identity has the id {id}; see `skein identity list`");
            errors::error(Code::NotFound, message)
        })?;
        removal::remove(&self.authority, &identity.value).await?;
        let identity = Some(identity.value.to_api());
        Ok(Response::new(api::RemoveIdentityResponse { identity }))
    }

    async fn ca_status(
        &self,
        _: Request<api::CaStatusRequest>,
    ) -> Result<Response<api::CaStatusResponse>, Status> {
        ca_state::status(&self.authority.best_image().await).map(Response::new)
    }

    async fn rotate_ca(
        &self,
        request: Request<api::RotateCaRequest>,
    ) -> Result<Response<api::RotateCaResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        let pace = pace_of(request.get_ref());
        let request = |image: &Image| ca_state::request_ca_rotation(image, Change::new(), pace);
        let generation = self.request_rotation("ca", request).await?;
        Ok(Response::new(api::RotateCaResponse { generation }))
    }

    async fn rotate_gossip_key(
        &self,
        request: Request<api::RotateGossipKeyRequest>,
    ) -> Result<Response<api::RotateGossipKeyResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        let request = |image: &Image| ca_state::request_gossip_rotation(image, Change::new());
        let generation = self.request_rotation("gossip", request).await?;
        Ok(Response::new(api::RotateGossipKeyResponse { generation }))
    }
}

pub(super) fn pace_of(request: &api::RotateCaRequest) -> Pace {
    match request.now {
        true => Pace::Immediate,
        false => Pace::Gradual,
    }
}

pub(super) fn grant_of(request: api::CreateTokenRequest) -> Result<TokenGrant, Status> {
    let role = Role::from_api(request.role).filter(|role| *role != Role::Xds);
    let role = role.ok_or_else(|| {
        errors::invalid("unknown role; use server, agent, admin, viewer or monitor")
    })?;
    tokens::validate_labels(role, &request.labels)?;
    Ok(TokenGrant {
        role,
        labels: request.labels,
        ttl: match request.ttl_seconds {
            0 => TOKEN_TTL_DEFAULT,
            seconds => Duration::from_secs(seconds),
        },
        uses: request.uses,
        replace: false,
    })
}

/// Until the adoption ends, the old credentials would let any node or login do everything.
fn check_adopted(image: &Image) -> Result<(), Status> {
    if ca_state::ca(image)?.value.adopting {
        let message = "the mesh is adopting the built-in CA; run `skein ca adopt --finish` first";
        return Err(errors::error(Code::FailedPrecondition, message));
    }
    Ok(())
}
