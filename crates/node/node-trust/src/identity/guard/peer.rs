//! The guard of the peer port, which admits only servers.

use std::sync::Arc;
use std::time::Duration;

use mesh_identity::{Role, SpiffeId};
use rpc::{Answering, Call, Handler, Revoked};
use store_server::{MethodFlag, MethodPolicy};
use tls::{ClientIdentity, PeerCertificate};
use tonic::{Code, Status};

use crate::identity::errors;
use crate::identity::verifier::{MeshCaller, Verdict, Verifier};

/// How long to wait for the leader's verdict on an unknown server. The caller may be the leader
/// itself, or a candidate, so this must be well below the election timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// Passes the calls of servers to `services`.
#[derive(Clone)]
pub struct PeerGuard {
    pub verifier: Verifier,
    pub services: Arc<dyn Handler>,
}

impl PeerGuard {
    fn check(&self, caller: &MeshCaller, call: &Call) -> Result<(), Status> {
        if caller.role() != Role::Server {
            return Err(not_a_server());
        }
        let is_departing = || {
            let registry = self.verifier.registry();
            registry.is_some_and(|registry| registry.departures.contains(&caller.id))
        };
        // It still takes part in Raft. The removal may fail, so this is not final.
        if MethodPolicy::at(call.uri().path()).has(MethodFlag::NotDeparting) && is_departing() {
            return Err(errors::error(
                Code::Unavailable,
                "this server is being removed",
            ));
        }
        Ok(())
    }

    /// A member that lags must be able to vote for, and follow, a server that joined meanwhile.
    async fn check_unknown(&self, id: &SpiffeId, peer: &PeerCertificate) -> Result<(), Status> {
        if id.role != Role::Server {
            return Err(not_a_server());
        }
        match tokio::time::timeout(LOOKUP_TIMEOUT, self.verifier.look_up(id, peer)).await {
            Ok(Ok(found)) => found.map(drop).ok_or_else(errors::removed),
            _ if !self.verifier.is_leader() && self.verifier.may_be_new_server(peer) => Ok(()),
            _ => Err(errors::not_ready()),
        }
    }
}

impl Handler for PeerGuard {
    fn handle(&self, call: Call) -> Answering {
        let Some(peer) = rpc::peer(call.extensions()) else {
            return rpc::reject(not_a_server());
        };
        let checked = match self.verifier.verify(peer) {
            Verdict::Registered(caller) => self.check(&caller, &call),
            Verdict::ListedServer => Ok(()),
            Verdict::Rejected => Err(errors::removed()),
            Verdict::Unknown(id) => {
                let (guard, peer) = (self.clone(), peer.clone());
                return Box::pin(async move {
                    match guard.check_unknown(&id, &peer).await {
                        Ok(()) => guard.services.handle(call).await,
                        Err(status) => status.into_http(),
                    }
                });
            }
        };
        match checked {
            Ok(()) => self.services.handle(call),
            Err(status) => rpc::reject(status),
        }
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        let peer = client.certificate()?.clone();
        Some(Box::pin(self.verifier.clone().rejected(peer)))
    }
}

/// Not `PermissionDenied`, which tells a server that it was removed.
fn not_a_server() -> Status {
    errors::error(
        Code::Unauthenticated,
        "the peer port admits only servers of the mesh",
    )
}
