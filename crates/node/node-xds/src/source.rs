//! Admits xDS clients: authenticates each, and subscribes it to the config for its profile.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use model::ConfigRevision;
use node_base::state::active_config::ActiveConfig;
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use node_config::staging::record;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::Extensions;
use xds_server::{Admission, ClientInfo, ClientKind, EarlierClusters, Source};

use crate::access::Authentication;
use crate::history::ClusterHistory;
use crate::profile::Profile;
use crate::publisher::PublisherHandle;

/// This node, as the xDS server sees it.
pub struct NodeSource {
    pub info: Arc<NodeInfo>,
    pub store: StoreHandle,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub authentication: Authentication,
    pub publisher: PublisherHandle,
    pub history: Arc<ClusterHistory>,
    /// When the certificate of each identity from the built-in CA expires, in Unix seconds.
    pub expiries: Mutex<HashMap<String, u64>>,
}

impl NodeSource {
    pub(crate) fn expiries(&self) -> MutexGuard<'_, HashMap<String, u64>> {
        self.expiries.lock()
    }

    fn earlier_clusters(&self, profile: Profile) -> EarlierClusters {
        let history = Arc::clone(&self.history);
        Box::new(move |revision| {
            let revision = ConfigRevision(revision.cast_unsigned());
            let clusters = Arc::clone(&history).clusters(profile.clone(), revision);
            clusters.map(Option::unwrap_or_default).boxed()
        })
    }
}

impl Source for NodeSource {
    fn admit<'a>(
        &'a self,
        peer: &'a Extensions,
        client: &'a ClientInfo,
    ) -> BoxFuture<'a, Result<Admission, Status>> {
        Box::pin(async move {
            let (identity, profile) = match self.authentication.authenticate(peer).await? {
                Some(proof) => {
                    let expiry = proof.expires.map(|at| (proof.identity.clone(), at));
                    self.expiries().extend(expiry);
                    let profile = Profile::authenticated(&proof.name, proof.labels, client);
                    (Some(proof.identity), profile)
                }
                None => (None, Profile::claimed(client)),
            };
            let is_grpc = client.kind == ClientKind::Grpc;
            let (sender, receiver) = is_grpc.then(|| watch::channel(Vec::new())).unzip();
            Ok(Admission {
                identity,
                earlier_clusters: self.earlier_clusters(profile.clone()),
                snapshots: self.publisher.subscribe(profile, receiver).await?,
                route_names: sender,
            })
        })
    }

    /// Whether the node serves the config that it is meant to. That is an older one on purpose
    /// while it is pinned, or waits for its stage of a roll-out.
    fn is_current(&self) -> bool {
        if self.active.borrow().hold.is_some() {
            return true;
        }
        let Some(store) = self.store.get() else {
            return false;
        };
        if !store.status().is_progressing() || store.caught_up().now_or_never().is_none() {
            return false;
        }
        let image = store.image();
        let awaited = record::current(&image).filter(|it| it.is_waiting(&self.info.options.name));
        let expected = awaited.map_or_else(|| image.config_revision(), |it| it.previous_revision());
        self.publisher.published.borrow().revision >= expected
    }
}
