//! Loads the TLS certificates of listeners and clusters when a config is applied, and reloads them
//! when their files change.
//!
//! A dedicated thread polls the files, so a hung file system does not block a worker. If loading
//! fails, the previous certificates stay active.

pub(crate) mod managed;
pub(crate) mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use proxy_config::compiled::{ClusterTls, CompiledConfig, ListenerTls, ResourceName};
use proxy_secrets::PrivateKeys;
use tls::{
    ClientContext, Expiry, LoadError, ServerContext, ServerSettings, SharedTickets, TicketKeys,
};
use tokio::sync::watch;

use crate::certificates::settings::{TlsServer, acceptor_settings, connector_settings};
use crate::cluster::{ClusterShared, SharedClusters};

/// Each TLS listener's acceptor, or the reason it could not be loaded, by listener name.
pub(crate) type ListenerAcceptors = BTreeMap<ResourceName, Result<Arc<ServerContext>, LoadError>>;

/// A cluster whose TLS files or Secrets cannot be used on this node. Its previous TLS settings stay
/// active, if it had any; otherwise its requests fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterError {
    /// The cluster.
    pub name: ResourceName,
    /// Which file or Secret it is, what is wrong with it, and the remedy.
    pub error: LoadError,
}

/// The loaded TLS state of all listeners and clusters.
#[derive(Debug)]
pub(crate) struct Certificates {
    loaded: Arc<Mutex<Loaded>>,
    pub(crate) keys: Arc<dyn PrivateKeys>,
    pub(crate) ticket_keys: TicketKeys,
}

/// The state shared with the reload thread.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    acceptors: BTreeMap<ResourceName, Arc<ServerContext>>,
    /// The most recently loaded acceptor of each listener, with the config it was loaded for.
    last_loaded: BTreeMap<ResourceName, TlsServer>,
    /// The TLS listeners of the previous process that have not opened yet.
    resumed: BTreeSet<ResourceName>,
    /// By cluster key.
    clusters: BTreeMap<Arc<str>, ClusterEntry>,
    /// The clusters that have an error.
    errors: watch::Sender<Vec<ClusterError>>,
}

impl Loaded {
    /// Brings `errors` up to date. Subscribers are woken only by a change.
    fn publish_errors(&self) {
        let errors = self.clusters.values().filter_map(|entry| {
            let error = entry.error.clone()?;
            let name = entry.name.clone();
            Some(ClusterError { name, error })
        });
        let errors: Vec<_> = errors.collect();
        self.errors.send_if_modified(|published| {
            let is_changed = *published != errors;
            *published = errors;
            is_changed
        });
    }
}

#[derive(Debug, Clone)]
struct ClusterEntry {
    name: ResourceName,
    desired: Arc<ClusterTls>,
    shared: Arc<ClusterShared>,
    /// Why `desired` is not active, if it is not.
    error: Option<LoadError>,
}

impl Certificates {
    /// Starts the reload thread, which exits when this is dropped.
    pub(crate) fn start(reload_interval: Duration, keys: Arc<dyn PrivateKeys>) -> io::Result<Self> {
        let loaded = Arc::<Mutex<Loaded>>::default();
        let (weak, thread_keys) = (Arc::downgrade(&loaded), Arc::clone(&keys));
        thread::Builder::new()
            .name("certificates".into())
            .spawn(move || watch_files(&weak, reload_interval, &*thread_keys))?;
        Ok(Self {
            loaded,
            keys,
            ticket_keys: TicketKeys::default(),
        })
    }

    /// Loads the acceptors of a config's TLS listeners. Unchanged ones are reused, and so are the
    /// unchanged certificates of the others.
    pub(crate) fn load_listeners(&self, config: &CompiledConfig) -> ListenerAcceptors {
        let configured = config.listeners.values();
        let configured = configured.filter_map(|listener| Some((listener, listener.tls.as_ref()?)));
        let mut acceptors = BTreeMap::new();
        for (listener, tls) in configured {
            let name = &listener.name;
            let current = self.loaded.lock().acceptors.get(name).cloned();
            let previous = self.last_loaded(name);
            if let Some((current, previous)) = current.as_ref().zip(previous.as_ref())
                && Arc::ptr_eq(current, &previous.context)
                && previous.listener.tls == listener.tls
            {
                acceptors.insert(name.clone(), Ok(current.clone()));
                continue;
            }
            let tickets = Some(SharedTickets {
                keys: self.ticket_keys.clone(),
                listener: name.to_string(),
            });
            let settings = acceptor_settings(tls, &*self.keys, previous.as_ref());
            let settings = settings.map(|it| ServerSettings { tickets, ..it });
            let acceptor = settings.and_then(|settings| match current {
                Some(current) if *current.settings() == settings => Ok(current),
                Some(current) => current.reconfigure(settings).map(Arc::new),
                None if self.loaded.lock().resumed.contains(name) => {
                    load_usable(tls, settings).map(Arc::new)
                }
                None => ServerContext::load(settings).map(Arc::new),
            });
            if let Ok(acceptor) = &acceptor {
                let entry = TlsServer {
                    listener: listener.clone(),
                    context: acceptor.clone(),
                };
                self.loaded.lock().last_loaded.insert(name.clone(), entry);
            }
            acceptors.insert(name.clone(), acceptor);
        }
        acceptors
    }

    /// Records the listeners of the previous process, which open with their usable certificates.
    pub(crate) fn set_resumed(&self, config: &CompiledConfig) {
        let listeners = config.listeners.values().filter(|it| it.tls.is_some());
        self.loaded.lock().resumed = listeners.map(|it| it.name.clone()).collect();
    }

    /// The most recently loaded acceptor of a listener.
    pub(crate) fn last_loaded(&self, name: &ResourceName) -> Option<TlsServer> {
        self.loaded.lock().last_loaded.get(name).cloned()
    }

    /// Sets the active acceptors, whose files are polled from now on.
    pub(crate) fn set_listeners(&self, listeners: BTreeMap<ResourceName, Arc<ServerContext>>) {
        let mut loaded = self.loaded.lock();
        loaded
            .last_loaded
            .retain(|name, _| listeners.contains_key(name));
        loaded.resumed.retain(|name| !listeners.contains_key(name));
        loaded.acceptors = listeners;
    }

    /// Loads the TLS settings of the clusters that changed since the config `before`, and retries
    /// the clusters that have an error.
    pub(crate) fn update_clusters(
        &self,
        before: &CompiledConfig,
        config: &CompiledConfig,
        clusters: &SharedClusters,
    ) {
        for change in config.clusters.changed_since(&before.clusters) {
            if let Some(before) = change.before {
                self.loaded.lock().clusters.remove(&before.key);
            }
            let Some(cluster) = change.after else {
                continue;
            };
            let (Some(desired), Some(shared)) = (&cluster.tls, clusters.get(&cluster.key)) else {
                continue;
            };
            let mut entry = ClusterEntry {
                name: cluster.name.clone(),
                desired: desired.clone(),
                shared: shared.clone(),
                error: None,
            };
            entry.activate(entry.load(&*self.keys));
            self.loaded
                .lock()
                .clusters
                .insert(cluster.key.clone(), entry);
        }
        retry_clusters(&self.loaded, &*self.keys);
        self.loaded.lock().publish_errors();
    }

    /// The clusters whose TLS cannot be loaded, now and after each change.
    pub(crate) fn cluster_errors(&self) -> watch::Receiver<Vec<ClusterError>> {
        self.loaded.lock().errors.subscribe()
    }

    /// The certificate status of each TLS listener.
    pub(crate) fn listener_statuses(&self) -> Vec<CertificateStatus> {
        let loaded = self.loaded.lock();
        let listeners = loaded.acceptors.iter();
        let status = |(name, acceptor): (&ResourceName, &Arc<ServerContext>)| {
            let (reloads, reload_error) = acceptor.reload_status();
            CertificateStatus {
                name: name.to_string(),
                expiries: acceptor.expiries(),
                reloads,
                is_rejected: reload_error.is_some(),
                reload_error,
            }
        };
        listeners.map(status).collect()
    }

    /// The certificate status of each TLS cluster.
    pub(crate) fn cluster_statuses(&self) -> Vec<CertificateStatus> {
        let loaded = self.loaded.lock();
        let status = |entry: &ClusterEntry| {
            let connector = entry.shared.connector();
            let expiry = connector.as_ref().and_then(|connector| connector.expiry());
            let (reloads, reload_error) =
                connector.map_or((0, None), |connector| connector.reload_status());
            CertificateStatus {
                name: entry.name.to_string(),
                expiries: expiry.into_iter().collect(),
                reloads,
                is_rejected: reload_error.is_some() || entry.error.is_some(),
                reload_error,
            }
        };
        loaded.clusters.values().map(status).collect()
    }
}

/// Loads the usable certificates of a listener. Fails if it would have none to present.
fn load_usable(tls: &ListenerTls, settings: ServerSettings) -> Result<ServerContext, LoadError> {
    let context = ServerContext::load_usable(settings)?;
    if let (_, Some(error)) = context.reload_status() {
        if tls.issuer.is_none() && context.expiries().is_empty() {
            return Err(error);
        }
        tracing::error!(%error, "failed to load a TLS certificate; the listener serves its others");
    }
    Ok(context)
}

/// The status of a listener's or cluster's certificates, for metrics.
#[derive(Debug)]
pub(crate) struct CertificateStatus {
    /// The name of the listener or cluster.
    pub(crate) name: String,
    /// When the certificates that this node presents expire.
    pub(crate) expiries: Vec<Expiry>,
    /// The number of successful reloads.
    pub(crate) reloads: u64,
    /// Whether the latest files or settings were rejected.
    pub(crate) is_rejected: bool,
    /// Why the latest files were rejected.
    pub(crate) reload_error: Option<LoadError>,
}

impl ClusterEntry {
    /// Loads the desired settings, or returns `None` if they are already active. Reads files, so
    /// the caller must not hold the lock.
    fn load(&self, keys: &dyn PrivateKeys) -> Result<Option<ClientContext>, LoadError> {
        let settings = connector_settings(&self.desired, keys)?;
        let current = self.shared.connector();
        if current.is_some_and(|current| *current.settings() == settings) {
            return Ok(None);
        }
        let connector = ClientContext::load(settings)?;
        Ok(Some(connector.with_failure_log(self.name.to_string())))
    }

    /// Activates the result of [`Self::load`], and logs when the error changes.
    fn activate(&mut self, loaded: Result<Option<ClientContext>, LoadError>) {
        let error = match loaded {
            Ok(None) => None,
            Ok(Some(connector)) => {
                self.shared.set_connector(Arc::new(connector));
                None
            }
            Err(error) => Some(error),
        };
        match &error {
            _ if error == self.error => {}
            Some(error) => {
                tracing::error!(
                    cluster = %self.name,
                    %error,
                    "failed to load the cluster's TLS settings"
                )
            }
            None => {
                tracing::info!(
                    cluster = %self.name,
                    "loaded the cluster's TLS settings after an earlier failure"
                )
            }
        }
        self.error = error;
    }
}

/// Polls all certificate files until the [`Certificates`] are dropped.
fn watch_files(weak: &Weak<Mutex<Loaded>>, reload_interval: Duration, keys: &dyn PrivateKeys) {
    loop {
        thread::sleep(reload_interval);
        let Some(loaded) = weak.upgrade() else {
            return;
        };
        // The lock is not held while files are read.
        let listeners: Vec<_> = loaded.lock().acceptors.values().cloned().collect();
        for acceptor in listeners {
            acceptor.reload();
        }
        let clusters: Vec<_> = loaded
            .lock()
            .clusters
            .values()
            .map(|entry| entry.shared.connector())
            .collect();
        for connector in clusters.into_iter().flatten() {
            connector.reload();
        }
        retry_clusters(&loaded, keys);
    }
}

/// Retries every cluster whose TLS settings failed to load: a file or a data key may have arrived.
fn retry_clusters(loaded: &Mutex<Loaded>, keys: &dyn PrivateKeys) {
    let failed: Vec<_> = {
        let loaded = loaded.lock();
        let failed = loaded
            .clusters
            .iter()
            .filter(|(_, entry)| entry.error.is_some());
        failed
            .map(|(key, entry)| (key.clone(), entry.clone()))
            .collect()
    };
    for (key, entry) in &failed {
        let result = entry.load(keys);
        // A newer config or another retry may have won the race.
        if let Some(current) = loaded.lock().clusters.get_mut(key)
            && Arc::ptr_eq(&current.desired, &entry.desired)
            && current.error.is_some()
        {
            current.activate(result);
        }
    }
    if !failed.is_empty() {
        loaded.lock().publish_errors();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use proxy_config::PrivateKey;
    use proxy_config::compiled::CertificateSource;
    use tls::PemSource;

    use super::*;

    /// Fails to open any key, and reports whether the lock was free during the call.
    #[derive(Debug)]
    struct LockProbe {
        loaded: Weak<Mutex<Loaded>>,
        is_unlocked: SyncSender<bool>,
    }

    impl PrivateKeys for LockProbe {
        fn open(&self, _: &ResourceName, _: &PrivateKey) -> Result<Arc<str>, LoadError> {
            if let Some(loaded) = self.loaded.upgrade() {
                let _ = self.is_unlocked.try_send(loaded.try_lock().is_some());
            }
            let source = PemSource::inline("private_key", "Secret/shop", "");
            Err(source.error("it has not arrived yet", "wait for it"))
        }
    }

    fn failed_cluster() -> ClusterEntry {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let chain = parameters.self_signed(&key).unwrap().pem();
        let name = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        let desired = ClusterTls {
            certificate: Some(CertificateSource::Secret {
                name,
                certificate_chain: chain.parse().unwrap(),
                private_key: key.serialize_pem().parse().unwrap(),
            }),
            ..ClusterTls::default()
        };
        let mut entry = ClusterEntry {
            name: ResourceName {
                namespace: "default".into(),
                name: "api".into(),
            },
            desired: Arc::new(desired),
            shared: Arc::new(ClusterShared::new(1)),
            error: None,
        };
        let (sender, _) = sync_channel(1);
        let loaded = Weak::new();
        entry.activate(entry.load(&LockProbe {
            loaded,
            is_unlocked: sender,
        }));
        assert!(entry.error.is_some());
        entry
    }

    #[test]
    fn the_lock_is_free_while_a_cluster_is_retried() {
        let loaded = Arc::<Mutex<Loaded>>::default();
        loaded
            .lock()
            .clusters
            .insert("shop".into(), failed_cluster());
        let (sender, was_unlocked) = sync_channel(1);
        let weak = Arc::downgrade(&loaded);
        let keys = LockProbe {
            loaded: weak.clone(),
            is_unlocked: sender,
        };
        let watcher = thread::spawn(move || watch_files(&weak, Duration::from_millis(1), &keys));
        assert!(was_unlocked.recv().unwrap());
        drop(loaded);
        watcher.join().unwrap();
    }
}
