//! Keeps a restarted server open to the peers and clients that its flags admit, until the adoption
//! ends. It never admits more than a node with those flags and no identity would.

use std::sync::Arc;
use std::time::Duration;

use admin::{Access, AdminGuard};
use mesh_identity::Trust;
use node_base::options::NodeOptions;
use rpc::{Answering, Call, Handler, Revoked};
use tls::ClientIdentity;
use tokio::sync::watch;

use crate::secrets::data_keys::{DataKeys, Transit};

/// Longer than a revoked connection stays open.
const TRANSIT_DELAY: Duration = Duration::from_secs(2);

/// The state of a server that started during an adoption. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Transition {
    trust: watch::Receiver<Arc<Trust>>,
    /// Whether the flags require TLS on the admin port, which now also serves plain HTTP.
    has_admin_tls: bool,
}

impl Transition {
    /// Returns `None` unless the mesh is adopting the CA and the node still has its flags.
    pub fn of(trust: watch::Receiver<Arc<Trust>>, options: &NodeOptions) -> Option<Self> {
        if !trust.borrow().adopting {
            return None;
        }
        let without_identity = NodeOptions {
            has_builtin_ca: false,
            ..options.clone()
        };
        if let Err(error) = without_identity.validate() {
            tracing::error!(
                %error,
                "this node's flags were removed before `skein ca adopt --finish`, so it accepts \
                 only the built-in CA; restore them if other nodes or clients need them"
            );
            return None;
        }
        let has_admin_tls = options.admin_tls.is_configured();
        Some(Self {
            trust,
            has_admin_tls,
        })
    }

    /// Whether the old credentials still count.
    pub fn is_active(&self) -> bool {
        self.trust.borrow().adopting
    }

    /// Lets old connections to the client port bypass `guard`. At the end, those with TLS stay
    /// open: the store then authenticates them.
    pub fn client_port(&self, guard: Arc<dyn Handler>, services: impl Handler) -> Arc<dyn Handler> {
        Arc::new(Bypass {
            transition: self.clone(),
            guard,
            services: Arc::new(services),
            keeps_tls_connections: true,
        })
    }

    /// Lets old connections to the peer port bypass `guard`, and closes them at the end.
    pub fn peer_port(&self, guard: Arc<dyn Handler>, services: impl Handler) -> Arc<dyn Handler> {
        Arc::new(Bypass {
            transition: self.clone(),
            guard,
            services: Arc::new(services),
            keeps_tls_connections: false,
        })
    }

    /// Leaves old connections to the admin port to the rule by address.
    pub fn admin_port(&self, guard: Arc<dyn AdminGuard>) -> Arc<dyn AdminGuard> {
        Arc::new(AdminBypass {
            transition: self.clone(),
            guard,
        })
    }

    /// Data keys may leave their envelopes only once the peer port authenticates every caller.
    /// Never returns.
    pub async fn switch_transit(self, keys: DataKeys) {
        self.ended().await;
        tokio::time::sleep(TRANSIT_DELAY).await;
        keys.set_transit(Transit::PeerTls);
        std::future::pending().await
    }

    fn admits(&self, client: &ClientIdentity) -> bool {
        is_old(client) && self.is_active()
    }

    async fn ended(mut self) {
        if self.trust.wait_for(|trust| !trust.adopting).await.is_err() {
            std::future::pending().await
        }
    }
}

/// Whether a connection would be the same if the node had no identity.
fn is_old(client: &ClientIdentity) -> bool {
    !client.is_mesh_tls() && client.certificate().is_none()
}

struct Bypass {
    transition: Transition,
    guard: Arc<dyn Handler>,
    services: Arc<dyn Handler>,
    keeps_tls_connections: bool,
}

impl Handler for Bypass {
    fn handle(&self, call: Call) -> Answering {
        let client = call.extensions().get();
        if client.is_some_and(|client| self.transition.admits(client)) {
            self.services.handle(call)
        } else {
            self.guard.handle(call)
        }
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        if is_old(client) && !(self.keeps_tls_connections && client.is_tls()) {
            return Some(Box::pin(self.transition.clone().ended()));
        }
        self.guard.revoked(client)
    }
}

struct AdminBypass {
    transition: Transition,
    guard: Arc<dyn AdminGuard>,
}

impl AdminGuard for AdminBypass {
    fn access(&self, client: &ClientIdentity) -> Option<Access> {
        if self.transition.admits(client) && client.is_tls() == self.transition.has_admin_tls {
            return None;
        }
        self.guard.access(client)
    }

    fn revoked(&self, client: &ClientIdentity) -> Revoked {
        self.guard.revoked(client)
    }
}
