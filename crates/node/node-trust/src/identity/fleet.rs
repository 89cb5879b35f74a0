//! The `Fleet` service: the calls that were added after `Identity` was released. The guard has
//! checked the caller's role.

use control_api::identity as api;
use control_api::identity::fleet_server::Fleet;
use mesh_identity::{Addresses, Role, TokenGrant, unix_now};
use model::Host;
use store_mvcc::Image;
use tonic::{Request, Response, Status};

use crate::identity::service::{IdentityService, grant_of, pace_of};
use crate::identity::verifier::MeshCaller;
use crate::identity::{anchor, ca_state, errors, hosts, stored};
use crate::records::Change;

impl Fleet for IdentityService {
    async fn create_token(
        &self,
        request: Request<api::CreateFleetTokenRequest>,
    ) -> Result<Response<api::CreateTokenResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        let api::CreateFleetTokenRequest { token, replace } = request.into_inner();
        let grant = grant_of(token.unwrap_or_default())?;
        if replace && !grant.role.is_node() {
            return Err(errors::invalid(
                "--replace applies only to servers and agents",
            ));
        }
        self.create(TokenGrant { replace, ..grant }).await
    }

    async fn rotate_anchor(
        &self,
        request: Request<api::RotateCaRequest>,
    ) -> Result<Response<api::RotateCaResponse>, Status> {
        self.require_leader(request.metadata()).await?;
        let pace = pace_of(request.get_ref());
        let request = |image: &Image| {
            anchor::replace_with(
                image,
                ca_state::request_ca_rotation(image, Change::new(), pace)?,
            )
        };
        let generation = self.request_rotation("anchor", request).await?;
        Ok(Response::new(api::RotateCaResponse { generation }))
    }

    async fn update_addresses(
        &self,
        request: Request<api::Addresses>,
    ) -> Result<Response<api::RenewResponse>, Status> {
        let caller = request
            .extensions()
            .get::<MeshCaller>()
            .filter(|it| it.role() == Role::Agent);
        let id = caller
            .ok_or_else(|| errors::invalid("only an agent reports its address"))?
            .id;
        let gossip = Addresses::from_api(request.get_ref())
            .map_err(errors::invalid)?
            .gossip;
        let gossip = gossip.ok_or_else(|| errors::invalid("the gossip address is missing"))?;
        // Otherwise an agent could collect certificates for the addresses of future servers.
        let is_proven = rpc::client_address()
            .is_some_and(|it| gossip.host() == Host::Ip(it.ip().to_canonical()));
        let authority = &self.authority;
        let prepare = |image: &Image| {
            let mut stored = stored::identity(image, id).ok_or_else(errors::removed)?;
            let (agent, now) = (&mut stored.value, unix_now());
            let previous = agent.addresses.gossip.replace(gossip.clone());
            let has_moved = previous.as_ref() != Some(&gossip);
            if has_moved {
                let former = previous.map(|it| it.host().to_string());
                let host = gossip.host().to_string();
                agent
                    .hosts
                    .retain(|it| *it == host || Some(it) != former.as_ref());
                if is_proven && !agent.hosts.contains(&host) {
                    agent.hosts.push(host);
                }
            }
            let mut certified = agent.clone();
            hosts::drop_those_of_servers(&mut certified.hosts, authority.registry()?.nodes());
            let certificate = ca_state::issue(image, &authority.keys, certified.subject(), now)?;
            let response = api::RenewResponse {
                certificate: certificate.pem().to_owned(),
                trust: authority.registry()?.trust_json.clone(),
                server_time: now,
            };
            Ok((
                if has_moved {
                    stored.update()
                } else {
                    Change::new()
                },
                response,
            ))
        };
        authority.transact(prepare).await.map(Response::new)
    }
}
