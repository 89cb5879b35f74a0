//! The TLS of the probes of this node.
//!
//! Owns what is loaded for the clusters that are probed, and loads it again when files change.
//! Never holds up the runtime: files are read aside.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use proxy_config::compiled::ClusterTls;
use tls::{Calling, Fault, LOOK_EVERY};
use tokio::sync::Mutex as Turn;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::certificates::calling_terms;
use crate::certificates::private_keys::{PrivateKeys, Unsealed};

/// The ways to call the clusters with TLS that are probed.
#[derive(Debug)]
pub(super) struct Callers {
    known: Mutex<Known>,
    keys: Arc<dyn PrivateKeys>,
}

#[derive(Debug, Default)]
struct Known {
    /// By the address of a cluster's settings, so that a probe finds its caller without a search. The
    /// weak pointer keeps that address from being reused.
    by_address: HashMap<usize, (Weak<ClusterTls>, Arc<Caller>)>,
    /// Clusters with equal settings share one caller.
    distinct: Vec<(ClusterTls, Arc<Caller>)>,
    /// Unused entries are dropped when `by_address` has grown to this size.
    prune_at: usize,
}

#[derive(Debug)]
struct Caller {
    calling: OnceLock<Arc<Calling>>,
    /// When files were read last. Held meanwhile: where they hang, that takes one thread, and not one for
    /// each probe.
    read: Arc<Turn<Instant>>,
}

impl Default for Callers {
    fn default() -> Self {
        Self::new(Arc::new(Unsealed))
    }
}

impl Callers {
    pub(super) fn new(keys: Arc<dyn PrivateKeys>) -> Self {
        Self {
            known: Mutex::default(),
            keys,
        }
    }

    /// How to call a cluster with this TLS.
    pub(super) async fn calling(&self, tls: &Arc<ClusterTls>) -> Result<Arc<Calling>, Fault> {
        let caller = self.caller(tls);
        if let Some(calling) = caller.calling.get() {
            caller.look_if_due(calling);
            return Ok(calling.clone());
        }
        let turn = caller.read.clone().lock_owned().await;
        let (wanted, keys) = (tls.clone(), self.keys.clone());
        let loading = spawn_blocking(move || {
            let mut turn = turn;
            // Whoever had the turn before may have loaded it.
            if let Some(calling) = caller.calling.get() {
                return Ok(calling.clone());
            }
            let calling = Arc::new(Calling::load(calling_terms(&wanted, &*keys)?)?);
            *turn = Instant::now();
            Ok(caller.calling.get_or_init(|| calling).clone())
        });
        match loading.await {
            Ok(loaded) => loaded,
            Err(ended) => match ended.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime ends, and this with it.
                Err(_) => std::future::pending().await,
            },
        }
    }

    fn caller(&self, tls: &Arc<ClusterTls>) -> Arc<Caller> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let address = Arc::as_ptr(tls).addr();
        if let Some((_, caller)) = known.by_address.get(&address) {
            return caller.clone();
        }
        let caller = known.shared_caller(tls);
        known
            .by_address
            .insert(address, (Arc::downgrade(tls), caller.clone()));
        known.prune();
        caller
    }
}

impl Known {
    fn shared_caller(&mut self, tls: &ClusterTls) -> Arc<Caller> {
        if let Some((_, caller)) = self.distinct.iter().find(|(known, _)| known == tls) {
            return caller.clone();
        }
        let caller = Arc::new(Caller {
            calling: OnceLock::new(),
            read: Arc::new(Turn::new(Instant::now())),
        });
        self.distinct.push((tls.clone(), caller.clone()));
        caller
    }

    fn prune(&mut self) {
        if self.by_address.len() >= self.prune_at {
            self.by_address.retain(|_, (tls, _)| tls.strong_count() > 0);
            self.distinct
                .retain(|(_, caller)| Arc::strong_count(caller) > 1);
            self.prune_at = self.by_address.len() * 2;
        }
    }
}

impl Caller {
    /// Looks at the files, if it is time to. Nobody waits for that.
    fn look_if_due(&self, calling: &Arc<Calling>) {
        if let Ok(mut turn) = self.read.clone().try_lock_owned()
            && turn.elapsed() >= LOOK_EVERY
        {
            let calling = calling.clone();
            spawn_blocking(move || {
                *turn = Instant::now();
                calling.look();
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
        let callers = Callers::default();
        runtime.block_on(async {
            for _ in 0..5 {
                let probe = callers.calling(&tls);
                assert!(timeout(Duration::from_millis(5), probe).await.is_err());
            }
            let other = timeout(Duration::from_secs(10), spawn_blocking(|| ()));
            other.await.expect("a thread is left").unwrap();
        });
        // Whoever reads may go on: there is nothing.
        std::fs::OpenOptions::new().write(true).open(&file).unwrap();
    }
}
