//! This node's managed certificates and challenges: in the proxy, and on disk for a start without
//! the store. The private keys on disk stay sealed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use node_base::blocking;
use node_base::state::saved_certificates;
use node_trust::records::{Record, RecordSet};
use node_trust::secrets::data_keys::DataKeys;
use parking_lot::Mutex;
use proxy_config::compiled::CertificateId;
use proxy_server::{Challenge, ManagedCertificates, ProxyServer};
use tokio::sync::watch;

use crate::acme::copies::CopyFilter;
use crate::acme::record::{CHALLENGES, ISSUED, Issued};

/// How soon a failed write of the file is repeated.
const SAVE_RETRY: Duration = Duration::from_secs(10);

/// This node's managed certificates. Clones share them.
#[derive(Clone)]
pub struct LocalCertificates(Arc<Inner>);

struct Inner {
    data_dir: PathBuf,
    proxy: ManagedCertificates,
    keys: DataKeys,
    /// The newest records, from the file until the first arrive.
    records: watch::Sender<Arc<RecordSet>>,
    challenge_revision: watch::Sender<i64>,
    /// The number of certificates that failed to load.
    unusable: AtomicUsize,
    state: Mutex<State>,
}

/// The records in here have no revision, like those in the file, so that they compare by content.
#[derive(Default)]
struct State {
    /// What the proxy has.
    loaded: BTreeMap<CertificateId, Record>,
    /// What the file has.
    saved: RecordSet,
}

impl LocalCertificates {
    /// Loads the saved certificates into the proxy. Call it before the listeners open.
    pub fn restore(data_dir: &Path, proxy: &ProxyServer, keys: DataKeys) -> Self {
        let saved = saved_certificates::load(data_dir).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to load the saved managed certificates");
            RecordSet::new()
        });
        let inner = Inner {
            data_dir: data_dir.to_owned(),
            proxy: proxy.managed_certificates(),
            keys,
            records: watch::Sender::new(Arc::new(saved.clone())),
            challenge_revision: watch::Sender::new(0),
            unusable: AtomicUsize::new(0),
            state: Mutex::new(State {
                saved,
                ..State::default()
            }),
        };
        inner.update_certificates();
        Self(Arc::new(inner))
    }

    /// The revision of the newest challenge that the proxy responds to, which the node gossips.
    pub fn challenge_revision(&self) -> watch::Receiver<i64> {
        self.0.challenge_revision.subscribe()
    }

    /// Applies each set of records; `None` keeps the saved ones. Never returns.
    pub async fn follow(self, mut sets: watch::Receiver<Option<Arc<RecordSet>>>) {
        // A record can arrive before the data key that opens it.
        let mut data_keys = self.0.keys.changes();
        loop {
            let set = sets.borrow_and_update().clone();
            if let Some(set) = set {
                self.0.update_challenges(&set);
                self.0.records.send_replace(set);
            }
            let inner = Arc::clone(&self.0);
            let is_saved = blocking::run(move || inner.update_certificates()).await;
            tokio::select! {
                Ok(()) = sets.changed() => {}
                Ok(()) = data_keys.changed() => {}
                () = tokio::time::sleep(SAVE_RETRY), if !is_saved => {}
                else => std::future::pending().await,
            }
        }
    }

    pub fn records(&self) -> Arc<RecordSet> {
        self.0.records.borrow().clone()
    }

    pub fn watch_records(&self) -> watch::Receiver<Arc<RecordSet>> {
        self.0.records.subscribe()
    }

    /// The chain and the private key of a certificate, in PEM, if it is issued and can be unsealed.
    pub fn open(&self, id: &CertificateId, copies: &CopyFilter<'_>) -> Option<(String, Arc<str>)> {
        let set = self.records();
        let record = ISSUED
            .get(&set, id)
            .filter(|it| !copies.withholds(&ISSUED.key(id), it))?;
        let issued: Issued = record.decode()?;
        let key = self.0.keys.open_record(record, &ISSUED.key(id)).ok()?;
        Some((issued.certificate.chain, key))
    }

    pub(super) fn unusable(&self) -> usize {
        self.0.unusable.load(Ordering::Relaxed)
    }
}

impl Inner {
    fn update_challenges(&self, set: &RecordSet) {
        let before = self.records.borrow().clone();
        if CHALLENGES.iter(&before).eq(CHALLENGES.iter(set)) {
            return;
        }
        let challenges = CHALLENGES.iter(set).filter_map(|(id, record)| {
            let challenge: proxy_acme::Challenge = record.decode()?;
            Some(Challenge {
                kind: challenge.kind,
                host: id.host.to_string(),
                token: challenge.token,
                key_authorization: challenge.key_authorization,
            })
        });
        self.proxy.set_challenges(challenges);
        let newest = CHALLENGES.iter(set).map(|(_, it)| it.revision).max();
        self.challenge_revision.send_replace(newest.unwrap_or(0));
    }

    /// Brings the proxy and the file up to date, and returns whether the file is. Blocks.
    fn update_certificates(&self) -> bool {
        let mut state = self.state.lock();
        let set = self.records.borrow().clone();
        let (mut issued, mut unusable) = (RecordSet::new(), 0);
        for (id, record) in ISSUED.iter(&set) {
            let record = Record {
                revision: 0,
                ..record.clone()
            };
            if state.loaded.get(&id) != Some(&record) {
                match self.insert(&id, &record) {
                    Ok(()) => drop(state.loaded.insert(id.clone(), record.clone())),
                    Err(error) => {
                        unusable += 1;
                        let host = &id.host;
                        tracing::warn!(%host, error, "failed to load a managed certificate");
                    }
                }
            }
            issued.insert(ISSUED.key(&id), record);
        }
        self.unusable.store(unusable, Ordering::Relaxed);
        state.loaded.retain(|id, _| {
            let exists = ISSUED.get(&set, id).is_some();
            if !exists {
                self.proxy.remove(id);
            }
            exists
        });
        if state.saved != issued {
            if let Err(error) = saved_certificates::save(&self.data_dir, &issued) {
                tracing::error!(%error, "failed to save the managed certificates");
                return false;
            }
            state.saved = issued;
        }
        true
    }

    /// After an error, the host's previous certificate stays active.
    fn insert(&self, id: &CertificateId, record: &Record) -> Result<(), String> {
        let issued: Issued = record.decode().ok_or("its record is malformed")?;
        let key = self.keys.open_record(record, &ISSUED.key(id));
        key.and_then(|key| {
            self.proxy
                .insert(id.clone(), &issued.certificate.chain, &key)
        })
        .map_err(|error| error.to_string())
    }
}
