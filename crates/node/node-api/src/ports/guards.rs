//! Puts the guards of a mesh with the built-in CA in front of each port.

use std::sync::Arc;

use admin::AdminGuard;
use node_base::net::gate::Gate;
use node_base::state::store::StoreHandle;
use node_trust::identity::guard::{AdminPortGuard, ClientGuard, PeerGuard};
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::verifier::Verifier;
use rpc::Handler;

/// What the guards of one node share.
pub struct Guards {
    pub verifier: Verifier,
    pub local: LocalIdentity,
}

impl Guards {
    pub(super) fn client(
        &self,
        store: StoreHandle,
        services: Gate,
        direct: Gate,
    ) -> Arc<dyn Handler> {
        Arc::new(ClientGuard {
            verifier: self.verifier.clone(),
            local: self.local.clone(),
            store,
            store_services: Arc::new(services),
            direct_services: Arc::new(direct),
        })
    }

    pub(super) fn peer(&self, services: Gate) -> Arc<dyn Handler> {
        Arc::new(PeerGuard {
            verifier: self.verifier.clone(),
            services: Arc::new(services),
        })
    }

    pub(super) fn admin(&self, public_metrics: bool) -> Arc<dyn AdminGuard> {
        Arc::new(AdminPortGuard {
            verifier: self.verifier.clone(),
            own_id: self.local.profile().id,
            public_metrics,
        })
    }
}
