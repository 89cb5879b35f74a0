//! Loads the TLS certificates of listeners and clusters when a config is applied, and reloads them
//! when their files change.
//!
//! A dedicated thread polls the files, so a hung file system does not block a worker. If loading
//! fails, the previous certificates stay active.

pub(crate) mod private_keys;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use proxy_config::compiled::{
    CaSource, CertificateSource, ClusterTls, CompiledConfig, Listener, ListenerTls, ResourceName,
    TlsVersion,
};
use tls::{
    ClientAuth, ClientContext, ClientSettings, Expiry, LoadError, PemSource, ServerContext,
    ServerSettings, Version,
};
use tokio::sync::watch;

use crate::certificates::private_keys::PrivateKeys;
use crate::cluster::ClusterShared;
use crate::context::Snapshot;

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
    keys: Arc<dyn PrivateKeys>,
}

/// The state shared with the reload thread.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    acceptors: BTreeMap<ResourceName, Arc<ServerContext>>,
    /// The most recently loaded acceptor of each listener, with the config it was loaded for.
    last_loaded: BTreeMap<ResourceName, (Arc<Listener>, Arc<ServerContext>)>,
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
        let (watched, thread_keys) = (Arc::downgrade(&loaded), Arc::clone(&keys));
        thread::Builder::new()
            .name("certificates".into())
            .spawn(move || watch_files(&watched, reload_interval, &*thread_keys))?;
        Ok(Self { loaded, keys })
    }

    /// Loads the acceptors of a config's TLS listeners. Unchanged ones are reused.
    pub(crate) fn load_listeners(&self, config: &CompiledConfig) -> ListenerAcceptors {
        let configured = config.listeners.values();
        let configured = configured.filter_map(|listener| Some((listener, listener.tls.as_ref()?)));
        let mut acceptors = BTreeMap::new();
        for (listener, tls) in configured {
            let name = &listener.name;
            let current = lock(&self.loaded).acceptors.get(name).cloned();
            if let Some(known) = current
                .as_ref()
                .filter(|known| self.is_loaded_for(known, listener))
            {
                acceptors.insert(name.clone(), Ok(known.clone()));
                continue;
            }
            let acceptor = acceptor_settings(tls, &*self.keys).and_then(|settings| match current {
                Some(known) if *known.settings() == settings => Ok(known),
                Some(known) => known.reconfigure(settings).map(Arc::new),
                None => ServerContext::load(settings).map(Arc::new),
            });
            if let Ok(acceptor) = &acceptor {
                let entry = (listener.clone(), acceptor.clone());
                lock(&self.loaded).last_loaded.insert(name.clone(), entry);
            }
            acceptors.insert(name.clone(), acceptor);
        }
        acceptors
    }

    /// Whether `acceptor` was loaded for a listener with the same TLS config. This avoids comparing
    /// the resolved settings, which requires decrypting every private key.
    fn is_loaded_for(&self, acceptor: &Arc<ServerContext>, listener: &Listener) -> bool {
        let loaded = lock(&self.loaded);
        let entry = loaded.last_loaded.get(&listener.name);
        entry.is_some_and(|(loaded_for, loaded_acceptor)| {
            Arc::ptr_eq(loaded_acceptor, acceptor) && loaded_for.tls == listener.tls
        })
    }

    /// Sets the active acceptors, whose files are polled from now on.
    pub(crate) fn set_listeners(&self, listeners: BTreeMap<ResourceName, Arc<ServerContext>>) {
        let mut loaded = lock(&self.loaded);
        loaded
            .last_loaded
            .retain(|name, _| listeners.contains_key(name));
        loaded.acceptors = listeners;
    }

    /// Loads the TLS settings of the clusters that changed since the config `before`, and retries
    /// the clusters that have an error.
    pub(crate) fn update_clusters(&self, before: &CompiledConfig, now: &Snapshot) {
        for change in now.config.clusters.changed_since(&before.clusters) {
            if let Some(before) = change.before {
                lock(&self.loaded).clusters.remove(&before.key);
            }
            let Some(cluster) = change.after else {
                continue;
            };
            let (Some(desired), Some(shared)) = (&cluster.tls, now.clusters.get(&cluster.key))
            else {
                continue;
            };
            let mut entry = ClusterEntry {
                name: cluster.name.clone(),
                desired: desired.clone(),
                shared: shared.clone(),
                error: None,
            };
            entry.activate(entry.load(&*self.keys));
            lock(&self.loaded)
                .clusters
                .insert(cluster.key.clone(), entry);
        }
        retry_clusters(&self.loaded, &*self.keys);
        lock(&self.loaded).publish_errors();
    }

    /// The clusters whose TLS cannot be loaded, now and after each change.
    pub(crate) fn cluster_errors(&self) -> watch::Receiver<Vec<ClusterError>> {
        lock(&self.loaded).errors.subscribe()
    }

    /// The certificate status of each TLS listener.
    pub(crate) fn listener_statuses(&self) -> Vec<CertificateStatus> {
        let loaded = lock(&self.loaded);
        let listeners = loaded.acceptors.iter();
        let status = |(name, acceptor): (&ResourceName, &Arc<ServerContext>)| {
            CertificateStatus::new(name, acceptor.expiries(), acceptor.reload_status())
        };
        listeners.map(status).collect()
    }

    /// The certificate status of each TLS cluster.
    pub(crate) fn cluster_statuses(&self) -> Vec<CertificateStatus> {
        let loaded = lock(&self.loaded);
        let status = |entry: &ClusterEntry| {
            let connector = entry.shared.connector();
            let expiry = connector.as_ref().and_then(|connector| connector.expiry());
            let history = connector.map_or((0, None), |connector| connector.reload_status());
            let mut state =
                CertificateStatus::new(&entry.name, expiry.into_iter().collect(), history);
            state.is_rejected |= entry.error.is_some();
            state
        };
        loaded.clusters.values().map(status).collect()
    }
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
}

impl CertificateStatus {
    fn new(name: &ResourceName, expiries: Vec<Expiry>, history: (u64, Option<LoadError>)) -> Self {
        Self {
            name: name.to_string(),
            expiries,
            reloads: history.0,
            is_rejected: history.1.is_some(),
        }
    }
}

impl ClusterEntry {
    /// Loads the desired settings, or returns `None` if they are already active. Reads files, so
    /// the caller must not hold the lock.
    fn load(&self, keys: &dyn PrivateKeys) -> Result<Option<ClientContext>, LoadError> {
        let settings = connector_settings(&self.desired, keys)?;
        let current = self.shared.connector();
        if current.is_some_and(|known| *known.settings() == settings) {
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
                tracing::error!(cluster = %self.name, fault = %error, "failed to load the cluster's TLS settings")
            }
            None => {
                tracing::info!(cluster = %self.name, "loaded the cluster's TLS settings after an earlier failure")
            }
        }
        self.error = error;
    }
}

fn lock(loaded: &Mutex<Loaded>) -> MutexGuard<'_, Loaded> {
    loaded.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Polls all certificate files until the [`Certificates`] are dropped.
fn watch_files(watched: &Weak<Mutex<Loaded>>, reload_interval: Duration, keys: &dyn PrivateKeys) {
    loop {
        thread::sleep(reload_interval);
        let Some(loaded) = watched.upgrade() else {
            return;
        };
        // The lock is not held while files are read.
        let listeners: Vec<_> = lock(&loaded).acceptors.values().cloned().collect();
        for acceptor in listeners {
            acceptor.reload();
        }
        let clusters: Vec<_> = lock(&loaded)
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
        let loaded = lock(loaded);
        let failed = loaded.clusters.iter().filter(|(_, it)| it.error.is_some());
        failed.map(|(key, it)| (key.clone(), it.clone())).collect()
    };
    for (key, entry) in &failed {
        let result = entry.load(keys);
        // A newer config or another retry may have won the race.
        if let Some(now) = lock(loaded).clusters.get_mut(key)
            && Arc::ptr_eq(&now.desired, &entry.desired)
            && now.error.is_some()
        {
            now.activate(result);
        }
    }
    if !failed.is_empty() {
        lock(loaded).publish_errors();
    }
}

fn acceptor_settings(
    tls: &ListenerTls,
    keys: &dyn PrivateKeys,
) -> Result<ServerSettings, LoadError> {
    let certificates = tls
        .certificates
        .iter()
        .map(|source| certificate_and_key(source, keys));
    Ok(ServerSettings {
        certificates: certificates.collect::<Result<_, _>>()?,
        require_sni_match: tls.strict_sni,
        client_auth: tls.client.as_ref().map(|client| ClientAuth {
            ca: trusted_ca(&client.trusted_ca),
            optional: client.is_optional,
            names: client.subject_alt_names.to_vec(),
        }),
        min_version: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

/// Resolves a cluster's TLS config into settings for the `tls` crate, decrypting its private key.
pub(crate) fn connector_settings(
    tls: &ClusterTls,
    keys: &dyn PrivateKeys,
) -> Result<ClientSettings, LoadError> {
    let identity = tls
        .certificate
        .as_ref()
        .map(|source| certificate_and_key(source, keys));
    Ok(ClientSettings {
        ca: tls.trusted_ca.as_ref().map(trusted_ca),
        names: tls.subject_alt_names.to_vec(),
        pinned_sha256: tls.pinned_sha256.to_vec(),
        identity: identity.transpose()?,
        min_version: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

fn certificate_and_key(
    source: &CertificateSource,
    keys: &dyn PrivateKeys,
) -> Result<(PemSource, PemSource), LoadError> {
    Ok(match source {
        CertificateSource::Files {
            certificate_chain,
            private_key,
        } => (
            PemSource::new("certificate_chain", &**certificate_chain),
            PemSource::new("private_key", &**private_key),
        ),
        CertificateSource::Secret {
            name,
            certificate_chain,
            private_key,
        } => {
            let resource = format!("Secret/{name}");
            let chain = certificate_chain.text().clone();
            let key = keys.open(name, private_key)?;
            (
                PemSource::inline("certificate_chain", &resource, chain),
                PemSource::inline("private_key", &resource, key),
            )
        }
    })
}

fn trusted_ca(source: &CaSource) -> PemSource {
    match source {
        CaSource::File(path) => PemSource::new("trusted_ca", &**path),
        CaSource::Secret { name, trusted_ca } => {
            let text = trusted_ca.text().clone();
            PemSource::inline("trusted_ca", &format!("Secret/{name}"), text)
        }
    }
}

fn version(minimum: TlsVersion) -> Version {
    match minimum {
        TlsVersion::V12 => Version::V12,
        TlsVersion::V13 => Version::V13,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use proxy_config::PrivateKey;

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
                let _ = self.is_unlocked.try_send(loaded.try_lock().is_ok());
            }
            let named = PemSource::inline("private_key", "Secret/shop", "");
            Err(named.error("it has not arrived yet", "wait for it"))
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
        let (tell, _) = sync_channel(1);
        let loaded = Weak::new();
        entry.activate(entry.load(&LockProbe {
            loaded,
            is_unlocked: tell,
        }));
        assert!(entry.error.is_some());
        entry
    }

    #[test]
    fn the_lock_is_free_while_a_cluster_is_retried() {
        let loaded = Arc::<Mutex<Loaded>>::default();
        lock(&loaded)
            .clusters
            .insert("shop".into(), failed_cluster());
        let (tell, told) = sync_channel(1);
        let watched = Arc::downgrade(&loaded);
        let keys = LockProbe {
            loaded: watched.clone(),
            is_unlocked: tell,
        };
        let watcher = thread::spawn(move || watch_files(&watched, Duration::from_millis(1), &keys));
        assert!(told.recv().unwrap());
        drop(loaded);
        watcher.join().unwrap();
    }
}
