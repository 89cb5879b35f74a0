//! Keeps the certificates of the services that run on this node: obtains, renews and saves them,
//! and decides which certificates of peers still count.

mod hold;
mod issuer;
mod renewal;
mod report;
mod revocation;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use mesh_identity::{CredentialsDir, unix_now};
use mesh_report::report::{Report, ReportRequest};
use node_base::blocking;
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_mesh::reports::ReportPart;
use node_trust::identity::local::LocalIdentity;
use proxy_config::compiled::ResourceName;
use telemetry::Registry;
use tls::service::ServiceCertificates;
use tokio::sync::watch;

use crate::permission::{Candidate, LocalUser};
pub(crate) use hold::Hold;
pub use issuer::Issuer;
use table::Table;

/// The delay before another attempt to save the certificates.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The service certificates of this node. Clones share them, and they outlive the control plane.
#[derive(Clone)]
pub struct CertificateKeeper {
    table: Arc<Table>,
    directory: CredentialsDir,
}

impl CertificateKeeper {
    /// Passes the saved certificates to the proxy, so that calls work before any server responds.
    pub fn restore(
        options: &NodeOptions,
        tls: ServiceCertificates,
        active: watch::Receiver<Arc<ActiveConfig>>,
    ) -> Self {
        let directory = CredentialsDir::of_node(&options.data_dir);
        // Unusable credentials are reported when the node loads its identity.
        let credentials = directory.load().ok().flatten();
        let labels = options.target().labels;
        let node = (credentials.as_ref()).map(|it| Candidate::of_profile(&it.profile, &labels));
        let table = Arc::new(Table::new(tls, active, node));
        if let Some(credentials) = credentials {
            let trust = Arc::new(credentials.trust);
            table.set_trust(Arc::clone(&trust));
            match directory.load_services(&trust) {
                Ok(saved) => saved.into_iter().for_each(|it| table.install(it)),
                Err(error) => tracing::error!(%error, "failed to load the service certificates"),
            }
            table.prune(unix_now());
        }
        Self { table, directory }
    }

    /// Keeps a certificate for `service` for as long as the result exists and `user` may run it.
    pub fn hold(&self, service: ResourceName, user: LocalUser) -> Hold {
        Hold::new(Arc::clone(&self.table), service, user)
    }

    pub(crate) fn tls(&self) -> &ServiceCertificates {
        &self.table.tls
    }

    /// Roughly the number of nodes, from the trust document; 0 in a small mesh.
    pub(crate) fn mesh_size(&self) -> u32 {
        self.table.mesh_size()
    }

    /// When the newest certificate of a service that runs on this node becomes valid.
    pub fn valid_from(&self) -> Option<u64> {
        self.table.valid_from()
    }

    /// Whether this node's clock accepts the certificate with which its listeners call Services, and
    /// those of the instances, given each peer's [`Self::valid_from`]. `None` if they call none.
    pub(crate) fn is_clock_usable(&self, peers: impl Iterator<Item = u64>) -> Option<bool> {
        let (own, now) = (self.table.edge_certificate()?, unix_now());
        let mut starts = peers.chain(self.valid_from());
        Some(own.is_valid_at(now) && starts.all(|start| start <= now))
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(report::Metrics(Arc::clone(&self.table))));
    }

    /// Maintains the certificates. A server passes its `issuer`. Never returns.
    pub async fn run(self, identity: LocalIdentity, issuer: Option<Issuer>) {
        self.table.set_trust(identity.trust());
        let renew = renewal::run(&self.table, &identity, issuer.as_ref());
        tokio::join!(self.follow(&identity), Box::pin(renew), self.save());
    }

    /// Applies each change of the trust document and of the config. This is apart from renewal, so
    /// that a revocation never waits for a server.
    async fn follow(&self, identity: &LocalIdentity) {
        let (mut trust, mut active) = (identity.watch_trust(), self.table.watch_config());
        let mut had_services = true;
        loop {
            let has_services = !active
                .borrow_and_update()
                .compiled
                .config
                .services
                .is_empty();
            if has_services || had_services {
                self.table.set_trust(identity.trust());
                self.table.prune(unix_now());
            }
            had_services = has_services;
            tokio::select! {
                Ok(()) = trust.changed() => had_services = true,
                Ok(()) = active.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Saves the certificates after each change. A node that cannot save keeps running.
    async fn save(&self) {
        let mut changes = self.table.watch_credentials();
        let mut has_failed = false;
        // An earlier run of the control plane may have ended before it saved.
        if *changes.borrow() > 0 {
            changes.mark_changed();
        }
        while changes.changed().await.is_ok() {
            let (directory, all) = (self.directory.clone(), self.table.credentials());
            let Err(error) = blocking::run(move || directory.save_services(&all)).await else {
                has_failed = false;
                continue;
            };
            if !std::mem::replace(&mut has_failed, true) {
                tracing::error!(%error, "failed to save the service certificates; retrying");
            }
            tokio::time::sleep(SAVE_RETRY_DELAY).await;
            changes.mark_changed();
        }
    }
}

impl ReportPart for CertificateKeeper {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if request.certificates {
            report.certificates.extend(report::uses(&self.table));
        }
    }
}
