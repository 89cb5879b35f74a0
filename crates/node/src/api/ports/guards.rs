//! Puts the guards of a mesh with the built-in CA in front of each port.

use std::sync::Arc;

use admin::AdminGuard;
use rpc::Handler;

use super::gate::Gate;
use crate::base::state::store::StoreHandle;
use crate::trust::identity::guard::{AdminPortGuard, ClientGuard, PeerGuard};
use crate::trust::identity::local::LocalIdentity;
use crate::trust::identity::verifier::Verifier;

/// What the guards of one node share.
pub(crate) struct Guards {
    pub(crate) verifier: Verifier,
    pub(crate) local: LocalIdentity,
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
