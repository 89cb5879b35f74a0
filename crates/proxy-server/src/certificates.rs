//! The TLS of this node's listeners and clusters: loaded when config comes into force, Secrets with it,
//! and again when files change.
//!
//! Owns one thread that looks at the files; it is no worker, so a file system that hangs holds
//! nobody up. What cannot be loaded leaves what was in force before.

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
    Calling, CallingTerms, ClientTerms, Expiry, Fault, ListenerTerms, Listening, Named, Version,
};
use tokio::sync::watch;

use crate::certificates::private_keys::PrivateKeys;
use crate::cluster::ClusterShared;
use crate::context::Snapshot;

/// The TLS of listeners, by name: loaded, or why not.
pub(crate) type ListenersTls = BTreeMap<ResourceName, Result<Arc<Listening>, Fault>>;

/// A cluster whose TLS files or Secrets cannot be used on this node. Its previous TLS settings stay
/// active, if it had any; otherwise its requests fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterError {
    /// The cluster.
    pub name: ResourceName,
    /// Which file or Secret it is, what is wrong with it, and the remedy.
    pub error: Fault,
}

/// All of them.
#[derive(Debug)]
pub(crate) struct Certificates {
    loaded: Arc<Mutex<Loaded>>,
    keys: Arc<dyn PrivateKeys>,
}

/// What is in force, and what should be.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    listeners: BTreeMap<ResourceName, Arc<Listening>>,
    /// What was loaded last, and for which listeners.
    made: BTreeMap<ResourceName, (Arc<Listener>, Arc<Listening>)>,
    /// By the clusters' keys.
    clusters: BTreeMap<Arc<str>, Caller>,
    /// The clusters that have an error.
    errors: watch::Sender<Vec<ClusterError>>,
}

impl Loaded {
    /// Brings `errors` up to date. Subscribers are woken only by a change.
    fn publish_errors(&self) {
        let errors = self.clusters.values().filter_map(|caller| {
            let error = caller.fault.clone()?;
            let name = caller.name.clone();
            Some(ClusterError { name, error })
        });
        let errors: Vec<_> = errors.collect();
        self.errors.send_if_modified(|known| {
            let is_changed = *known != errors;
            *known = errors;
            is_changed
        });
    }
}

#[derive(Debug, Clone)]
struct Caller {
    name: ResourceName,
    wanted: Arc<ClusterTls>,
    shared: Arc<ClusterShared>,
    /// Why what is wanted is not in force, if so.
    fault: Option<Fault>,
}

impl Certificates {
    /// Starts the thread, which looks so often and ends when this is dropped.
    pub(crate) fn start(look_every: Duration, keys: Arc<dyn PrivateKeys>) -> io::Result<Self> {
        let loaded = Arc::<Mutex<Loaded>>::default();
        let (watched, opens) = (Arc::downgrade(&loaded), Arc::clone(&keys));
        thread::Builder::new()
            .name("certificates".into())
            .spawn(move || follow(&watched, look_every, &*opens))?;
        Ok(Self { loaded, keys })
    }

    /// The TLS of a config's listeners. What stays as it is, is not loaded again.
    pub(crate) fn listeners(&self, config: &CompiledConfig) -> ListenersTls {
        let wanted = config.listeners.values();
        let wanted = wanted.filter_map(|listener| Some((listener, listener.tls.as_ref()?)));
        let mut made = BTreeMap::new();
        for (listener, tls) in wanted {
            let name = &listener.name;
            let known = lock(&self.loaded).listeners.get(name).cloned();
            if let Some(known) = known.as_ref().filter(|known| self.is_of(known, listener)) {
                made.insert(name.clone(), Ok(known.clone()));
                continue;
            }
            let listening = listener_terms(tls, &*self.keys).and_then(|terms| match known {
                Some(known) if *known.terms() == terms => Ok(known),
                Some(known) => known.succeed(terms).map(Arc::new),
                None => Listening::load(terms).map(Arc::new),
            });
            if let Ok(listening) = &listening {
                let both = (listener.clone(), listening.clone());
                lock(&self.loaded).made.insert(name.clone(), both);
            }
            made.insert(name.clone(), listening);
        }
        made
    }

    /// Whether that is what was loaded for a listener with the same TLS. To compare terms, every private
    /// key has to be opened.
    fn is_of(&self, known: &Arc<Listening>, listener: &Listener) -> bool {
        let loaded = lock(&self.loaded);
        let made = loaded.made.get(&listener.name);
        made.is_some_and(|(of, made)| Arc::ptr_eq(made, known) && of.tls == listener.tls)
    }

    /// These listeners are served with TLS from now on.
    pub(crate) fn serve(&self, listeners: BTreeMap<ResourceName, Arc<Listening>>) {
        let mut loaded = lock(&self.loaded);
        loaded.made.retain(|name, _| listeners.contains_key(name));
        loaded.listeners = listeners;
    }

    /// Puts the TLS of the clusters in force that are not as in the config `before`, and retries those
    /// that have an error.
    pub(crate) fn call(&self, before: &CompiledConfig, now: &Snapshot) {
        for change in now.config.clusters.changed_since(&before.clusters) {
            if let Some(before) = change.before {
                lock(&self.loaded).clusters.remove(&before.key);
            }
            let Some(cluster) = change.now else { continue };
            let (Some(wanted), Some(shared)) = (&cluster.tls, now.clusters.get(&cluster.key))
            else {
                continue;
            };
            let mut caller = Caller {
                name: cluster.name.clone(),
                wanted: wanted.clone(),
                shared: shared.clone(),
                fault: None,
            };
            caller.settle(caller.load(&*self.keys));
            lock(&self.loaded)
                .clusters
                .insert(cluster.key.clone(), caller);
        }
        retry_clusters(&self.loaded, &*self.keys);
        lock(&self.loaded).publish_errors();
    }

    /// The clusters whose TLS cannot be loaded, now and after each change.
    pub(crate) fn cluster_errors(&self) -> watch::Receiver<Vec<ClusterError>> {
        lock(&self.loaded).errors.subscribe()
    }

    /// The state of each listener's certificates.
    pub(crate) fn of_listeners(&self) -> Vec<State> {
        let loaded = lock(&self.loaded);
        let listeners = loaded.listeners.iter();
        let state = |(name, listening): (&ResourceName, &Arc<Listening>)| {
            State::new(name, listening.expiries(), listening.history())
        };
        listeners.map(state).collect()
    }

    /// The state of what is loaded for each cluster that is called with TLS.
    pub(crate) fn of_clusters(&self) -> Vec<State> {
        let loaded = lock(&self.loaded);
        let state = |caller: &Caller| {
            let calling = caller.shared.calling();
            let shown = calling.as_ref().and_then(|calling| calling.expiry());
            let history = calling.map_or((0, None), |calling| calling.history());
            let mut state = State::new(&caller.name, shown.into_iter().collect(), history);
            state.is_refused |= caller.fault.is_some();
            state
        };
        loaded.clusters.values().map(state).collect()
    }
}

/// How the certificates of a listener or a cluster are.
#[derive(Debug)]
pub(crate) struct State {
    /// Whose they are.
    pub(crate) name: String,
    /// When those that this node shows end.
    pub(crate) expiries: Vec<Expiry>,
    /// How often new files came into force.
    pub(crate) reloads: u64,
    /// Whether what should be in force cannot be used.
    pub(crate) is_refused: bool,
}

impl State {
    fn new(name: &ResourceName, expiries: Vec<Expiry>, history: (u64, Option<Fault>)) -> Self {
        Self {
            name: name.to_string(),
            expiries,
            reloads: history.0,
            is_refused: history.1.is_some(),
        }
    }
}

impl Caller {
    /// Loads what is wanted; `None`: that is in force. Reads files, so nothing may be locked.
    fn load(&self, keys: &dyn PrivateKeys) -> Result<Option<Calling>, Fault> {
        let terms = calling_terms(&self.wanted, keys)?;
        let known = self.shared.calling();
        if known.is_some_and(|known| *known.terms() == terms) {
            return Ok(None);
        }
        let calling = Calling::load(terms)?;
        Ok(Some(calling.with_failure_log(self.name.to_string())))
    }

    /// Puts in force what was loaded.
    fn settle(&mut self, loaded: Result<Option<Calling>, Fault>) {
        let fault = match loaded {
            Ok(None) => None,
            Ok(Some(calling)) => {
                self.shared.set_calling(Arc::new(calling));
                None
            }
            Err(fault) => Some(fault),
        };
        match &fault {
            _ if fault == self.fault => {}
            Some(fault) => {
                tracing::error!(cluster = %self.name, %fault, "the TLS of a cluster cannot be used")
            }
            None => tracing::info!(cluster = %self.name, "the TLS of a cluster is usable now"),
        }
        self.fault = fault;
    }
}

fn lock(loaded: &Mutex<Loaded>) -> MutexGuard<'_, Loaded> {
    loaded.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Looks at all files again and again, for as long as somebody holds what is loaded.
fn follow(watched: &Weak<Mutex<Loaded>>, look_every: Duration, keys: &dyn PrivateKeys) {
    loop {
        thread::sleep(look_every);
        let Some(loaded) = watched.upgrade() else {
            return;
        };
        // Files are read while nothing is locked.
        let listeners: Vec<_> = lock(&loaded).listeners.values().cloned().collect();
        for listening in listeners {
            listening.look();
        }
        let clusters: Vec<_> = lock(&loaded)
            .clusters
            .values()
            .map(|caller| caller.shared.calling())
            .collect();
        for calling in clusters.into_iter().flatten() {
            calling.look();
        }
        retry_clusters(&loaded, keys);
    }
}

/// Loads the TLS of every cluster that has an error again: a file or a data key may have arrived.
fn retry_clusters(loaded: &Mutex<Loaded>, keys: &dyn PrivateKeys) {
    let failed: Vec<_> = {
        let loaded = lock(loaded);
        let failed = loaded.clusters.iter().filter(|(_, it)| it.fault.is_some());
        failed.map(|(key, it)| (key.clone(), it.clone())).collect()
    };
    for (key, caller) in &failed {
        let found = caller.load(keys);
        // Another config, or another retry, may have come first.
        if let Some(now) = lock(loaded).clusters.get_mut(key)
            && Arc::ptr_eq(&now.wanted, &caller.wanted)
            && now.fault.is_some()
        {
            now.settle(found);
        }
    }
    if !failed.is_empty() {
        lock(loaded).publish_errors();
    }
}

fn listener_terms(tls: &ListenerTls, keys: &dyn PrivateKeys) -> Result<ListenerTerms, Fault> {
    let certificates = tls.certificates.iter().map(|source| pair(source, keys));
    Ok(ListenerTerms {
        certificates: certificates.collect::<Result<_, _>>()?,
        names_only: tls.strict_sni,
        clients: tls.client.as_ref().map(|client| ClientTerms {
            ca: trusted_ca(&client.trusted_ca),
            optional: client.is_optional,
            names: client.subject_alt_names.to_vec(),
        }),
        minimum: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

/// How the endpoints of a cluster are called.
pub(crate) fn calling_terms(
    tls: &ClusterTls,
    keys: &dyn PrivateKeys,
) -> Result<CallingTerms, Fault> {
    let own = tls.certificate.as_ref().map(|source| pair(source, keys));
    Ok(CallingTerms {
        ca: tls.trusted_ca.as_ref().map(trusted_ca),
        names: tls.subject_alt_names.to_vec(),
        pinned_sha256: tls.pinned_sha256.to_vec(),
        own: own.transpose()?,
        minimum: version(tls.minimum_version),
        alpn: tls.alpn.to_vec(),
    })
}

fn pair(source: &CertificateSource, keys: &dyn PrivateKeys) -> Result<(Named, Named), Fault> {
    Ok(match source {
        CertificateSource::Files {
            certificate_chain,
            private_key,
        } => (
            Named::new("certificate_chain", &**certificate_chain),
            Named::new("private_key", &**private_key),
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
                Named::held("certificate_chain", &resource, chain),
                Named::held("private_key", &resource, key),
            )
        }
    })
}

fn trusted_ca(source: &CaSource) -> Named {
    match source {
        CaSource::File(path) => Named::new("trusted_ca", &**path),
        CaSource::Secret { name, trusted_ca } => {
            let text = trusted_ca.text().clone();
            Named::held("trusted_ca", &format!("Secret/{name}"), text)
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

    /// Opens nothing, and tells whether others could go on meanwhile.
    #[derive(Debug)]
    struct Slow {
        loaded: Weak<Mutex<Loaded>>,
        tell: SyncSender<bool>,
    }

    impl PrivateKeys for Slow {
        fn open(&self, _: &ResourceName, _: &PrivateKey) -> Result<Arc<str>, Fault> {
            if let Some(loaded) = self.loaded.upgrade() {
                let _ = self.tell.try_send(loaded.try_lock().is_ok());
            }
            let named = Named::held("private_key", "Secret/shop", "");
            Err(named.fault("it is not here yet", "wait for it"))
        }
    }

    fn caller() -> Caller {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let chain = parameters.self_signed(&key).unwrap().pem();
        let name = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        let wanted = ClusterTls {
            certificate: Some(CertificateSource::Secret {
                name,
                certificate_chain: chain.parse().unwrap(),
                private_key: key.serialize_pem().parse().unwrap(),
            }),
            ..ClusterTls::default()
        };
        let mut caller = Caller {
            name: ResourceName {
                namespace: "default".into(),
                name: "api".into(),
            },
            wanted: Arc::new(wanted),
            shared: Arc::new(ClusterShared::new(1)),
            fault: None,
        };
        let (tell, _) = sync_channel(1);
        let loaded = Weak::new();
        caller.settle(caller.load(&Slow { loaded, tell }));
        assert!(caller.fault.is_some());
        caller
    }

    #[test]
    fn nothing_is_locked_while_a_cluster_is_tried_again() {
        let loaded = Arc::<Mutex<Loaded>>::default();
        lock(&loaded).clusters.insert("shop".into(), caller());
        let (tell, told) = sync_channel(1);
        let watched = Arc::downgrade(&loaded);
        let keys = Slow {
            loaded: watched.clone(),
            tell,
        };
        let following = thread::spawn(move || follow(&watched, Duration::from_millis(1), &keys));
        assert!(told.recv().unwrap());
        drop(loaded);
        following.join().unwrap();
    }
}
