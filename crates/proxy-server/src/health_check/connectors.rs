//! The TLS of the probes of this node.
//!
//! Owns what is loaded for the clusters that are probed, and loads it again when files change.
//! Never holds up the runtime: files are read aside.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use proxy_config::compiled::ClusterTls;
use tls::{ClientContext, LoadError, RELOAD_INTERVAL};
use tokio::sync::Mutex as Turn;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::certificates::connector_settings;
use crate::certificates::private_keys::{PlaintextKeys, PrivateKeys};

/// The ways to call the clusters with TLS that are probed.
#[derive(Debug)]
pub(super) struct Connectors {
    cache: Mutex<Cache>,
    keys: Arc<dyn PrivateKeys>,
}

#[derive(Debug, Default)]
struct Cache {
    /// By the address of a cluster's settings, so that a probe finds its caller without a search. The
    /// weak pointer keeps that address from being reused.
    by_address: HashMap<usize, (Weak<ClusterTls>, Arc<Entry>)>,
    /// Clusters with equal settings share one caller.
    distinct: Vec<(ClusterTls, Arc<Entry>)>,
    /// Unused entries are dropped when `by_address` has grown to this size.
    prune_at: usize,
}

#[derive(Debug)]
struct Entry {
    connector: OnceLock<Arc<ClientContext>>,
    /// When files were read last. Held meanwhile: where they hang, that takes one thread, and not one for
    /// each probe.
    last_read: Arc<Turn<Instant>>,
}

impl Default for Connectors {
    fn default() -> Self {
        Self::new(Arc::new(PlaintextKeys))
    }
}

impl Connectors {
    pub(super) fn new(keys: Arc<dyn PrivateKeys>) -> Self {
        Self {
            cache: Mutex::default(),
            keys,
        }
    }

    /// How to call a cluster with this TLS.
    pub(super) async fn get(&self, tls: &Arc<ClusterTls>) -> Result<Arc<ClientContext>, LoadError> {
        let entry = self.entry(tls);
        if let Some(connector) = entry.connector.get() {
            entry.reload_if_due(connector);
            return Ok(connector.clone());
        }
        let guard = entry.last_read.clone().lock_owned().await;
        let (settings, keys) = (tls.clone(), self.keys.clone());
        let loading = spawn_blocking(move || {
            let mut guard = guard;
            // Whoever had the turn before may have loaded it.
            if let Some(connector) = entry.connector.get() {
                return Ok(connector.clone());
            }
            let connector = Arc::new(ClientContext::load(connector_settings(&settings, &*keys)?)?);
            *guard = Instant::now();
            Ok(entry.connector.get_or_init(|| connector).clone())
        });
        match loading.await {
            Ok(loaded) => loaded,
            Err(join_error) => match join_error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime ends, and this with it.
                Err(_) => std::future::pending().await,
            },
        }
    }

    fn entry(&self, tls: &Arc<ClusterTls>) -> Arc<Entry> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let address = Arc::as_ptr(tls).addr();
        if let Some((_, entry)) = cache.by_address.get(&address) {
            return entry.clone();
        }
        let entry = cache.shared_entry(tls);
        cache
            .by_address
            .insert(address, (Arc::downgrade(tls), entry.clone()));
        cache.prune();
        entry
    }
}

impl Cache {
    fn shared_entry(&mut self, tls: &ClusterTls) -> Arc<Entry> {
        if let Some((_, entry)) = self.distinct.iter().find(|(known, _)| known == tls) {
            return entry.clone();
        }
        let entry = Arc::new(Entry {
            connector: OnceLock::new(),
            last_read: Arc::new(Turn::new(Instant::now())),
        });
        self.distinct.push((tls.clone(), entry.clone()));
        entry
    }

    fn prune(&mut self) {
        if self.by_address.len() >= self.prune_at {
            self.by_address.retain(|_, (tls, _)| tls.strong_count() > 0);
            self.distinct
                .retain(|(_, entry)| Arc::strong_count(entry) > 1);
            self.prune_at = self.by_address.len() * 2;
        }
    }
}

impl Entry {
    /// Looks at the files, if it is time to. Nobody waits for that.
    fn reload_if_due(&self, connector: &Arc<ClientContext>) {
        if let Ok(mut last_read) = self.last_read.clone().try_lock_owned()
            && last_read.elapsed() >= RELOAD_INTERVAL
        {
            let connector = connector.clone();
            spawn_blocking(move || {
                *last_read = Instant::now();
                connector.reload();
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proxy_config::compiled::CaSource;
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn files_that_hang_take_one_thread() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(2)
            .enable_all()
            .build()
            .unwrap();
        // To open a pipe that nobody writes to hangs, as on a network drive that is gone.
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        mknodat(CWD, &file, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let tls = Arc::new(ClusterTls {
            trusted_ca: Some(CaSource::File(file.to_str().unwrap().into())),
            ..ClusterTls::default()
        });
        let connectors = Connectors::default();
        runtime.block_on(async {
            for _ in 0..5 {
                let probe = connectors.get(&tls);
                assert!(timeout(Duration::from_millis(5), probe).await.is_err());
            }
            let other = timeout(Duration::from_secs(10), spawn_blocking(|| ()));
            other.await.expect("a thread is left").unwrap();
        });
        // Whoever reads may go on: there is nothing.
        std::fs::OpenOptions::new().write(true).open(&file).unwrap();
    }
}
