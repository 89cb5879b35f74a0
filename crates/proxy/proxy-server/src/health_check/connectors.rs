//! A cache of TLS connectors for health checks.
//!
//! Files are loaded and reloaded on the blocking thread pool, so they never stall the runtime.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use proxy_config::compiled::ClusterTls;
use proxy_secrets::{PlaintextKeys, PrivateKeys};
use tls::{ClientContext, LoadError, RELOAD_INTERVAL};
use tokio::sync::Mutex as Turn;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::certificates::settings::connector_settings;

/// The TLS connectors of the clusters that this node checks.
#[derive(Debug)]
pub(crate) struct Connectors {
    cache: Mutex<Cache>,
    keys: Arc<dyn PrivateKeys>,
}

#[derive(Debug, Default)]
struct Cache {
    /// Keyed by the address of a cluster's settings, so that a check finds its entry without a
    /// search. The weak pointer keeps that address from being reused.
    by_address: HashMap<usize, (Weak<ClusterTls>, Arc<Entry>)>,
    /// Clusters with equal settings share one entry.
    distinct: Vec<(ClusterTls, Arc<Entry>)>,
    /// Unused entries are dropped when `by_address` has grown to this size.
    prune_at: usize,
}

#[derive(Debug)]
struct Entry {
    connector: OnceLock<Arc<ClientContext>>,
    /// When the files were last read. The lock is held while reading, so a hung file system blocks
    /// one thread rather than one per check.
    last_read: Arc<Turn<Instant>>,
}

impl Default for Connectors {
    fn default() -> Self {
        Self::new(Arc::new(PlaintextKeys))
    }
}

impl Connectors {
    pub(crate) fn new(keys: Arc<dyn PrivateKeys>) -> Self {
        Self {
            cache: Mutex::default(),
            keys,
        }
    }

    /// The connector for these settings, loaded on first use.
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
            // The previous holder of the lock may have loaded it.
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
                // The runtime is shutting down, and will drop this task.
                Err(_) => std::future::pending().await,
            },
        }
    }

    fn entry(&self, tls: &Arc<ClusterTls>) -> Arc<Entry> {
        let mut cache = self.cache.lock();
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
        if let Some((_, entry)) = self.distinct.iter().find(|(existing, _)| existing == tls) {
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
    /// Reloads changed files in the background if the reload interval has passed.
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
    fn a_hung_file_blocks_only_one_thread() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(2)
            .enable_all()
            .build()
            .unwrap();
        // Opening a FIFO without a writer hangs, like a file on an unreachable network drive.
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
            other
                .await
                .expect("a blocking thread is still free")
                .unwrap();
        });
        // Unblock the reader, which then sees an empty file.
        std::fs::OpenOptions::new().write(true).open(&file).unwrap();
    }
}
