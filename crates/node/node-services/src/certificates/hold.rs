//! A claim on the certificate of one Service, by a session or a static instance.

use std::sync::Arc;

use mesh_identity::unix_now;
use proxy_config::compiled::ResourceName;
use tls::service::ServiceId;

use super::table::Table;
use crate::permission::{LocalUser, Refusal};

/// While it exists, the node renews the Service's certificate.
pub struct Hold {
    table: Arc<Table>,
    service: ResourceName,
    id: ServiceId,
    user: LocalUser,
}

impl Hold {
    pub(super) fn new(table: Arc<Table>, service: ResourceName, user: LocalUser) -> Self {
        let id = ServiceId::service(Arc::clone(&service.namespace), Arc::clone(&service.name));
        table.add_user(id.clone(), user.clone());
        Self {
            table,
            service,
            id,
            user,
        }
    }

    /// Waits until the proxy has a valid certificate, however long no server is reachable.
    ///
    /// # Errors
    /// This node's config does not let the user run the Service here.
    pub(crate) async fn usable(&self) -> Result<(), Refusal> {
        let mut changes = self.table.watch();
        let issued = async {
            // The table is the sender, and outlives this call.
            while !self.is_usable() && changes.changed().await.is_ok() {}
        };
        tokio::select! {
            biased;
            refusal = self.refused() => Err(refusal),
            () = issued => Ok(()),
        }
    }

    /// Whether the user may run the Service, and the proxy has a valid certificate for it.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_permitted() && self.table.is_usable(&self.id, unix_now())
    }

    /// Whether this node's config lets the user run the Service here.
    pub(crate) fn is_permitted(&self) -> bool {
        self.table.permits(&self.service, &self.user).is_ok()
    }

    /// Why the last attempt to obtain the certificate failed, if it did.
    pub(crate) fn problem(&self) -> Option<String> {
        self.table.problem(&self.id)
    }

    /// Resolves once this node's config does not let the user run the Service here.
    pub async fn refused(&self) -> Refusal {
        let mut config = self.table.watch_config();
        loop {
            if let Err(refusal) = self.table.permits(&self.service, &self.user) {
                return refusal;
            }
            if config.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.table.remove_user(&self.id, &self.user);
    }
}
