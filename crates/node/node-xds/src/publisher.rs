//! The task that keeps a view for each class of connected clients, and sends each client the
//! snapshots of its view. A change of the selectors moves clients between views.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_report::view::XdsUnsupported;
use model::ConfigRevision;
use node_base::state::active_config::ActiveConfig;
use proxy_config::SelectorTerms;
use proxy_config::compiled::CompiledConfig;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use tonic::Status;
use xds_resources::Flavor;
use xds_server::Snapshot;

use crate::credentials::NodeCredentials;
use crate::endpoints::Endpoints;
use crate::profile::{Profile, ViewKey};
use crate::view::{Inputs, View};

/// The most views. A client that needs a further one is refused.
const VIEWS_MAX: usize = 256;
/// The most subscriptions that are queued, and that one round takes. Further clients wait.
const SUBSCRIPTIONS_MAX: usize = 1024;
/// The most unsupported settings that are logged and reported, those that refuse traffic first.
const UNSUPPORTED_MAX: usize = 200;
/// How often views are checked for having lost their last client, and gRPC clients for having
/// changed their subscriptions.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// The snapshots for one client.
pub type Snapshots = watch::Receiver<Arc<Snapshot>>;
/// The route configurations that one gRPC client subscribes to. Closed when its stream ends.
type RouteNames = watch::Receiver<Vec<Arc<str>>>;

/// A client's request for its snapshots.
struct Subscription {
    profile: Profile,
    /// `None` for an Envoy, which uses its whole view.
    route_names: Option<RouteNames>,
    reply: oneshot::Sender<Result<Snapshots, Status>>,
}

/// What the publisher has done so far.
#[derive(Default)]
pub(crate) struct Published {
    pub(crate) revision: ConfigRevision,
    /// What the connected clients do not get.
    pub(crate) unsupported: Vec<XdsUnsupported>,
}

/// The other tasks' end of the publisher. Cheap to clone.
#[derive(Clone)]
pub struct PublisherHandle {
    subscriptions: mpsc::Sender<Subscription>,
    pub(crate) published: watch::Receiver<Published>,
}

/// The clients that have one profile.
struct Subscriber {
    key: ViewKey,
    snapshots: watch::Sender<Arc<Snapshot>>,
    route_names: Vec<RouteNames>,
}

/// The task's state. Translating blocks its thread for as long as the change is large.
pub struct Publisher {
    active: watch::Receiver<Arc<ActiveConfig>>,
    endpoints: Endpoints,
    credentials: NodeCredentials,
    subscriptions: mpsc::Receiver<Subscription>,
    published: watch::Sender<Published>,
    /// This node's config at the last round.
    own: Arc<CompiledConfig>,
    selectors: SelectorTerms,
    views: BTreeMap<ViewKey, View>,
    subscribers: BTreeMap<Profile, Subscriber>,
}

impl Subscriber {
    /// Forgets the clients that have left. Returns whether any left or changed its routes.
    fn take_route_changes(&mut self) -> bool {
        let mut has_changed = false;
        self.route_names.retain_mut(|names| {
            let is_connected = names.has_changed().is_ok();
            has_changed |= !is_connected || names.borrow_and_update().has_changed();
            is_connected
        });
        has_changed
    }
}

impl PublisherHandle {
    /// Waits until the node has a config, and the client's view is built.
    pub async fn subscribe(
        &self,
        profile: Profile,
        route_names: Option<RouteNames>,
    ) -> Result<Snapshots, Status> {
        let stopped = || Status::unavailable("skein: this node has stopped serving xDS");
        let (reply, response) = oneshot::channel();
        let sent = self.subscriptions.send(Subscription {
            profile,
            route_names,
            reply,
        });
        sent.await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }
}

impl Publisher {
    pub fn new(
        active: watch::Receiver<Arc<ActiveConfig>>,
        endpoints: Endpoints,
        credentials: NodeCredentials,
    ) -> (Self, PublisherHandle) {
        let (sender, subscriptions) = mpsc::channel(SUBSCRIPTIONS_MAX);
        let published = watch::Sender::default();
        let handle = PublisherHandle {
            subscriptions: sender,
            published: published.subscribe(),
        };
        let publisher = Self {
            active,
            endpoints,
            credentials,
            subscriptions,
            published,
            own: Arc::default(),
            selectors: SelectorTerms::default(),
            views: BTreeMap::new(),
            subscribers: BTreeMap::new(),
        };
        (publisher, handle)
    }

    /// Never returns. Dropping the future ends all streams, so that their clients fail over.
    pub async fn run(mut self) {
        // An empty snapshot would make a client that fails over delete everything.
        if self.active.wait_for(|it| !it.is_blank()).await.is_err() {
            return std::future::pending().await;
        }
        let mut data_keys = self.credentials.keys.changes();
        let mut certificates = self.credentials.certificates.watch_records();
        let mut prune = tokio::time::interval(PRUNE_INTERVAL);
        prune.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut new, mut have_credentials_changed) = (Vec::new(), false);
        loop {
            (self.round(std::mem::take(&mut new), have_credentials_changed)).await;
            have_credentials_changed = tokio::select! {
                Ok(()) = self.active.changed() => false,
                () = self.endpoints.changed() => false,
                1.. = self.subscriptions.recv_many(&mut new, SUBSCRIPTIONS_MAX) => false,
                _ = prune.tick() => false,
                Ok(()) = data_keys.changed() => true,
                Ok(()) = certificates.changed() => true,
            };
        }
    }

    async fn round(&mut self, new: Vec<Subscription>, have_credentials_changed: bool) {
        let active = self.active.borrow_and_update().clone();
        let before = std::mem::replace(&mut self.own, Arc::clone(&active.compiled.config));
        let has_config_changed = !Arc::ptr_eq(&before, &self.own);
        let count = self.subscribers.len();
        self.subscribers.retain(|_, it| !it.snapshots.is_closed());
        let has_regrouped =
            has_config_changed || count != self.subscribers.len() || !new.is_empty();
        if has_config_changed {
            self.reclassify(&active);
        }
        let mut admitted = Vec::new();
        if has_regrouped {
            admitted = self.regroup(new);
            for view in self.views.values_mut() {
                if has_config_changed || view.snapshot().is_none() {
                    view.compile(&active.compiled, &before);
                }
            }
            let foreign = self.views.values().flat_map(View::foreign_clusters);
            let foreign = Vec::from_iter(foreign.cloned());
            self.endpoints.resolve(&foreign).await;
        }
        self.update_views(have_credentials_changed);
        self.publish(admitted);
        let mut have_routes_changed = false;
        for subscriber in self.subscribers.values_mut() {
            have_routes_changed |= subscriber.take_route_changes();
        }
        if has_regrouped || have_credentials_changed || have_routes_changed {
            self.report();
        }
    }

    /// Computes every key again, with the selectors of a new config.
    fn reclassify(&mut self, active: &ActiveConfig) {
        self.selectors.advance(active.compiled.applied());
        for view in std::mem::take(&mut self.views).into_values() {
            self.views.insert(view.profile.key(&self.selectors), view);
        }
        for (profile, subscriber) in &mut self.subscribers {
            subscriber.key = profile.key(&self.selectors);
        }
    }

    /// Adds the views that clients need and drops the others. Returns the admitted part of `new`.
    fn regroup(&mut self, new: Vec<Subscription>) -> Vec<Subscription> {
        // These exist without clients, to remember the removed clusters that a client may still
        // use when it fails over to this node.
        let plain = [Flavor::Envoy, Flavor::Grpc].map(Profile::plain);
        let plain = plain.map(|profile| (profile.key(&self.selectors), profile));
        let mut wanted = BTreeMap::from(plain);
        for (profile, subscriber) in &self.subscribers {
            if !wanted.contains_key(&subscriber.key) {
                wanted.insert(subscriber.key.clone(), profile.clone());
            }
        }
        let mut admitted = Vec::new();
        for subscription in new {
            let key = subscription.profile.key(&self.selectors);
            if wanted.len() < VIEWS_MAX || wanted.contains_key(&key) {
                wanted.insert(key, subscription.profile.clone());
                admitted.push(subscription);
            } else {
                // The client may be gone.
                let _ = subscription.reply.send(Err(too_many_views()));
            }
        }
        self.views.retain(|key, _| wanted.contains_key(key));
        for (key, profile) in wanted {
            self.views.entry(key).or_insert_with(|| View::new(profile));
        }
        admitted
    }

    fn update_views(&mut self, have_credentials_changed: bool) {
        let changes = self.endpoints.take_changes();
        let inputs = Inputs {
            own: &self.own,
            credentials: &self.credentials,
            have_credentials_changed,
            endpoints: &self.endpoints,
            changes: &changes,
        };
        let [envoy, grpc] = [Flavor::Envoy, Flavor::Grpc].map(|flavor| {
            let plain = self.views.get(&Profile::plain(flavor).key(&self.selectors));
            plain.and_then(View::snapshot).cloned()
        });
        for (key, view) in &mut self.views {
            let similar = match key.flavor {
                Flavor::Envoy => &envoy,
                Flavor::Grpc => &grpc,
            };
            view.update(key, &inputs, similar.as_deref());
        }
    }

    fn publish(&mut self, admitted: Vec<Subscription>) {
        let snapshot_of = |key: &ViewKey| self.views.get(key).and_then(View::snapshot);
        for subscriber in self.subscribers.values() {
            if let Some(snapshot) = snapshot_of(&subscriber.key)
                && !Arc::ptr_eq(&subscriber.snapshots.borrow(), snapshot)
            {
                subscriber.snapshots.send_replace(Arc::clone(snapshot));
            }
        }
        for Subscription {
            profile,
            route_names,
            reply,
        } in admitted
        {
            let key = profile.key(&self.selectors);
            let Some(snapshot) = snapshot_of(&key) else {
                continue;
            };
            let subscriber = self.subscribers.entry(profile).or_insert_with(|| {
                let snapshots = watch::Sender::new(Arc::clone(snapshot));
                Subscriber {
                    key,
                    snapshots,
                    route_names: Vec::new(),
                }
            });
            subscriber.route_names.extend(route_names);
            // If the client is gone, the next round removes its subscriber.
            let _ = reply.send(Ok(subscriber.snapshots.subscribe()));
        }
    }

    /// Updates [`Published`], and logs each setting when it becomes unsupported.
    fn report(&self) {
        let mut used = BTreeMap::<&ViewKey, BTreeSet<Arc<str>>>::new();
        for subscriber in self.subscribers.values() {
            let routes = used.entry(&subscriber.key).or_default();
            for names in &subscriber.route_names {
                routes.extend(names.borrow().iter().cloned());
            }
        }
        let by_view = (used.iter())
            .filter_map(|(key, routes)| Some(self.views.get(*key)?.unsupported(routes)));
        let mut unsupported = Vec::from_iter(BTreeSet::from_iter(by_view.flatten()));
        unsupported.sort_by_key(|it| !it.refuses);
        unsupported.truncate(UNSUPPORTED_MAX);
        let revision = self.own.config_revision;
        let before = self.published.send_replace(Published {
            revision,
            unsupported: unsupported.clone(),
        });
        for new in (unsupported.iter()).filter(|it| !before.unsupported.contains(it)) {
            tracing::warn!(%revision, error = new.problem(), "xDS clients do not get a setting");
        }
    }
}

fn too_many_views() -> Status {
    Status::resource_exhausted(format!(
        "skein: this node already serves {VIEWS_MAX} different configs by xDS; select clients by \
         label instead of by name, use fewer zones, or connect to another server"
    ))
}
