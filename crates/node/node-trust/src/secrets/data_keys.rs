//! This node's copy of the mesh's data keys, which encrypt the private keys and values of Secrets.
//!
//! The keys live in a file in the data directory, never in the Raft log. `sharing` replicates them
//! between nodes, and a snapshot has them only in encrypted form.

mod agent_key;
mod file;
mod ring;
mod rotation;
mod sharing;
mod transit;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use mesh_gossip::KeyRing;
use parking_lot::{Condvar, Mutex, MutexGuard};
use proxy_config::compiled::ResourceName;
use proxy_config::secret::SecretValueSource;
use proxy_config::{PrivateKey, ValueError};
use proxy_secrets::{PrivateKeys, SecretOpener};
use tls::{LoadError, PemSource};
use tokio::sync::watch;

pub use agent_key::AgentKey;
pub use file::DataKeyFile;
#[cfg(any(test, fuzzing))]
pub(crate) use ring::check_round_trip;
use ring::{DataKey, DataKeyRing, KeyRingError};
pub use rotation::Rotation;
pub use sharing::replicate;
pub use transit::Transit;

/// The file's name in the data directory.
const FILE: &str = "data-keys";
/// The name given to a corrupt file.
const CORRUPT_FILE: &str = "data-keys.damaged";
/// How long a write of a Secret waits for a data key. A leader has one soon after its election.
const SEAL_WAIT: Duration = Duration::from_secs(5);

/// This node's data keys. Clones share them.
#[derive(Clone)]
pub struct DataKeys(Arc<Inner>);

struct Inner {
    path: PathBuf,
    gossip: KeyRing,
    state: Mutex<State>,
    /// Notified when `State::sealing` or `State::shared` is set.
    may_seal: Condvar,
    /// The version of the ring.
    version: watch::Sender<usize>,
}

#[derive(Default)]
struct State {
    ring: DataKeyRing,
    /// The file exists but could not be read. It may hold keys that the ring lacks, so it must be
    /// read before it is overwritten.
    is_unread: bool,
    /// The key to seal with, which a quorum has on disk. Set only on the leader.
    sealing: Option<DataKey>,
    /// The newest key that another server is known to have on disk.
    shared: Option<DataKey>,
    transit: Transit,
}

/// The data keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    /// The file cannot be read or written.
    #[error("failed to access {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not a valid data key file, or its keys cannot be rotated.
    #[error("{path}: {error}")]
    Content {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: KeyRingError,
    },
}

impl DataKeys {
    /// Loads the keys in `data_dir`. `gossip` encrypts them between nodes, unless
    /// [`set_transit`](Self::set_transit) says otherwise.
    ///
    /// This never fails, because traffic must not wait and other nodes have the same keys. A
    /// corrupt file is renamed. An unreadable file is left in place and read again before the next
    /// write.
    pub fn load(data_dir: &Path, gossip: KeyRing) -> Self {
        let path = data_dir.join(FILE);
        let (ring, is_unread) = match read(&path) {
            Ok(ring) => (ring, false),
            Err(error @ DataKeyError::Io { .. }) => {
                tracing::error!(
                    %error,
                    "failed to read the data keys; they are unavailable until the file is readable"
                );
                (DataKeyRing::default(), true)
            }
            Err(error @ DataKeyError::Content { .. }) => {
                let moved_to = quarantine(data_dir);
                tracing::error!(
                    %error,
                    ?moved_to,
                    "the data key file is corrupt; the keys will be fetched from other nodes"
                );
                (DataKeyRing::default(), moved_to.is_err())
            }
        };
        let state = State {
            ring,
            is_unread,
            ..State::default()
        };
        Self::new(path, gossip, state)
    }

    /// The keys of `file`, which are never saved or replicated.
    pub(crate) fn read_only(file: &DataKeyFile) -> Self {
        Self::new(
            PathBuf::new(),
            KeyRing::development(),
            State {
                ring: file.0.clone(),
                ..State::default()
            },
        )
    }

    fn new(path: PathBuf, gossip: KeyRing, state: State) -> Self {
        Self(Arc::new(Inner {
            path,
            gossip,
            version: watch::Sender::new(state.ring.version()),
            state: Mutex::new(state),
            may_seal: Condvar::new(),
        }))
    }

    /// Keys that can seal immediately and have no file.
    pub fn for_test() -> Self {
        let keys = Self::load(Path::new("/does/not/exist"), KeyRing::development());
        keys.state().ring.add(DataKey::generate(1));
        keys.set_sealing(keys.newest().1.as_deref());
        keys
    }

    /// Whether this node has the data key that a private key is sealed under.
    pub fn can_open(&self, key: &PrivateKey) -> bool {
        let sealed = key.sealed();
        sealed.is_some_and(|(id, _)| self.state().ring.find(id).is_some())
    }

    /// The exact bytes of a Secret's value.
    ///
    /// # Errors
    /// This node lacks the data key, or the value was sealed under another name.
    pub fn open_value(&self, source: &SecretValueSource) -> Result<Vec<u8>, ValueError> {
        source.open(|name, ciphertext| self.open(name, ciphertext).ok())
    }

    /// Seals the private key of a Secret for storage. Blocks for up to `SEAL_WAIT` if there is no
    /// sealing key yet, as on a new leader.
    pub fn seal(&self, secret: &ResourceName, pem: &str) -> Option<PrivateKey> {
        let key = self.wait_for_key(|state| state.sealing.clone())?;
        Some(key.seal(secret, pem))
    }

    /// Like [`seal`](Self::seal), with a key that the leader has too, and passes on to all members.
    pub(crate) fn seal_on_follower(&self, secret: &ResourceName, pem: &str) -> Option<PrivateKey> {
        let key = self.wait_for_key(|state| {
            let key = state.sealing.clone().or_else(|| state.shared.clone());
            key.filter(|key| !state.ring.is_retired(key.id()))
        })?;
        Some(key.seal(secret, pem))
    }

    /// Seals under the newest key, for a mesh that does not run yet.
    pub(crate) fn seal_offline(&self, secret: &ResourceName, pem: &str) -> Option<PrivateKey> {
        Some(self.state().ring.newest()?.seal(secret, pem))
    }

    /// Seals text that never leaves this node. `None` while the node has no key.
    pub fn seal_local(&self, name: &ResourceName, text: &str) -> Option<String> {
        let key = self.state().ring.newest()?.clone();
        let sealed = key.seal(name, text);
        sealed.sealed().map(|(id, text)| format!("{id}:{text}"))
    }

    /// Undoes [`Self::seal_local`].
    pub fn open_local(&self, name: &ResourceName, sealed: &str) -> Option<Arc<str>> {
        let (id, text) = sealed.split_once(':')?;
        self.state().ring.find(id)?.open(name, text)
    }

    fn wait_for_key(&self, find: impl Fn(&State) -> Option<DataKey>) -> Option<DataKey> {
        let start = Instant::now();
        let mut state = self.state();
        loop {
            if let Some(key) = find(&state) {
                return Some(key);
            }
            let remaining = SEAL_WAIT.checked_sub(start.elapsed())?;
            self.0.may_seal.wait_for(&mut state, remaining);
        }
    }

    /// A copy of all keys.
    pub fn to_file(&self) -> DataKeyFile {
        DataKeyFile(self.state().ring.clone())
    }

    /// Seals a private key under a throwaway data key.
    pub(crate) fn seal_for_dry_run(secret: &ResourceName, pem: &str) -> PrivateKey {
        DataKey::generate(0).seal(secret, pem)
    }

    /// Selects the sealing key by id; `None` disables sealing.
    fn set_sealing(&self, id: Option<&str>) {
        let mut state = self.state();
        let id = id.filter(|id| !state.ring.is_retired(id));
        state.sealing = id.and_then(|id| state.ring.find(id)).cloned();
        self.0.may_seal.notify_all();
    }

    /// The ring's version and the id of its newest active key.
    fn newest(&self) -> (usize, Option<Box<str>>) {
        let state = self.state();
        let newest = state.ring.newest();
        (state.ring.version(), newest.map(|key| key.id().into()))
    }

    /// Generates a key if there is none. The file may just have become readable and have one.
    fn generate_first(&self) -> Result<(), DataKeyError> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = since.unwrap_or_default().as_millis();
        let key = DataKey::generate(u64::try_from(now).unwrap_or(u64::MAX));
        self.update(|ring| {
            if ring.version() > 0 {
                return Ok(());
            }
            tracing::info!(
                id = key.id(),
                "generated the mesh's data key, which encrypts Secrets"
            );
            ring.add(key);
            Ok(())
        })
    }

    /// Updates the ring, on disk first.
    fn update(
        &self,
        change: impl FnOnce(&mut DataKeyRing) -> Result<(), KeyRingError>,
    ) -> Result<(), DataKeyError> {
        let mut state = self.state();
        let path = &self.0.path;
        if state.is_unread {
            state.ring = read(path)?;
            state.is_unread = false;
            self.0.version.send_replace(state.ring.version());
        }
        let mut ring = state.ring.clone();
        change(&mut ring).map_err(|error| DataKeyError::Content {
            path: path.clone(),
            error,
        })?;
        if ring.text() == state.ring.text() {
            return Ok(());
        }
        write(path, &ring)?;
        let version = ring.version();
        // A retired key stops sealing immediately.
        state.sealing = state
            .sealing
            .take()
            .filter(|key| !ring.is_retired(key.id()));
        state.ring = ring;
        drop(state);
        self.0.version.send_replace(version);
        Ok(())
    }

    /// Subscribes to the ring's version, which changes when a key is added or retired.
    pub fn changes(&self) -> watch::Receiver<usize> {
        self.0.version.subscribe()
    }

    fn version(&self) -> usize {
        self.state().ring.version()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

impl SecretOpener for DataKeys {
    fn open_secret(&self, source: &SecretValueSource) -> Result<Vec<u8>, ValueError> {
        self.open_value(source)
    }
}

impl fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKeys({:?})", self.state().ring)
    }
}

impl PrivateKeys for DataKeys {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, LoadError> {
        const REAPPLY: &str = "apply the Secret again, with its private key in PEM";
        let named = PemSource::inline("private_key", &format!("Secret/{secret}"), "");
        let Some((id, text)) = key.sealed() else {
            return key
                .pem()
                .cloned()
                .ok_or_else(|| named.error("it is missing", REAPPLY));
        };
        let Some(data_key) = self.state().ring.find(id).cloned() else {
            let cause =
                format!("it is sealed under the data key {id}, which this node does not have");
            return Err(named.error(
                cause,
                "it will be fetched if another node has it; otherwise apply the Secret again, \
                 with its private key in PEM",
            ));
        };
        data_key.open(secret, text).ok_or_else(|| {
            named.error(
                "it is corrupt, or was sealed for a Secret with a different name or namespace",
                REAPPLY,
            )
        })
    }
}

fn read(path: &Path) -> Result<DataKeyRing, DataKeyError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(DataKeyRing::default()),
        Err(source) => {
            let path = path.to_owned();
            return Err(DataKeyError::Io { path, source });
        }
    };
    DataKeyRing::parse(&String::from_utf8_lossy(&bytes)).map_err(|error| DataKeyError::Content {
        path: path.to_owned(),
        error,
    })
}

/// Renames the file to an unused name and returns the new path. Earlier corrupt files are kept, as
/// each may hold the last copy of a key.
fn quarantine(data_dir: &Path) -> io::Result<PathBuf> {
    let further = (2..).map(|number| format!("{CORRUPT_FILE}.{number}"));
    let mut names = std::iter::once(CORRUPT_FILE.to_owned()).chain(further);
    let free = names.find_map(|name| {
        let path = data_dir.join(name);
        (!path.exists()).then_some(path)
    });
    let path = free.ok_or(io::ErrorKind::AlreadyExists)?;
    std::fs::rename(data_dir.join(FILE), &path)?;
    Ok(path)
}

fn write(path: &Path, ring: &DataKeyRing) -> Result<(), DataKeyError> {
    let written = atomic_file::replace(path, ring.text().as_bytes());
    written.map_err(|source| DataKeyError::Io {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use store_server::DataKeyStore;

    use super::*;

    fn node(dir: &Path, gossip: &str) -> DataKeys {
        DataKeys::load(dir, KeyRing::parse(&gossip.repeat(64)).unwrap())
    }

    #[test]
    fn an_exchange_gives_both_nodes_the_same_keys() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [first, second, outsider] = [("a", 0), ("a", 1), ("b", 2)].map(|(gossip, at)| {
            let node = node(dirs[at].path(), gossip);
            node.generate_first().unwrap();
            node
        });
        let response = second.share(&first.export()).unwrap();
        assert_eq!(first.import(&response), Ok(2));
        assert_eq!(first.state().ring.text(), second.state().ring.text());
        assert!(
            outsider
                .share(&first.export())
                .unwrap_err()
                .contains("--gossip-key-file")
        );
        assert_eq!(
            (outsider.version(), first.import(b"garbage").is_err()),
            (1, true)
        );
        // The keys were also saved.
        let reloaded = node(dirs[0].path(), "a");
        assert_eq!(reloaded.state().ring.text(), second.state().ring.text());

        let name = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        // The key that is known to be replicated seals, even if a newer one has arrived.
        let (_, held) = first.newest();
        let newer = DataKey::generate(u64::MAX);
        first.state().ring.add(newer);
        first.set_sealing(held.as_deref());
        let sealed = first.seal(&name, "the key").unwrap();
        assert_eq!(second.open(&name, &sealed).as_deref(), Ok("the key"));
        let error = outsider.open(&name, &sealed).unwrap_err().to_string();
        assert!(error.starts_with("Secret/shop: private_key: it is sealed under the data key "));
    }

    #[test]
    fn a_corrupt_file_is_quarantined() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        std::fs::write(&path, "nonsense").unwrap();
        assert!(DataKeyFile::read(&path).is_err() && DataKeyFile::read(dir.path()).is_err());
        let keys = node(dir.path(), "a");
        assert_eq!(keys.version(), 0);
        keys.generate_first().unwrap();
        let good = std::fs::read(&path).unwrap();
        std::fs::write(&path, [0xff]).unwrap();
        assert_eq!(node(dir.path(), "a").version(), 0);
        let kept = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        assert_eq!(kept(CORRUPT_FILE), b"nonsense");
        assert_eq!(kept("data-keys.damaged.2"), [0xff]);
        std::fs::write(&path, good).unwrap();
        // A copy of a valid file can be added to another directory.
        let other = tempfile::tempdir().unwrap();
        node(other.path(), "b").generate_first().unwrap();
        DataKeyFile::read(&path)
            .unwrap()
            .add_to(other.path())
            .unwrap();
        assert_eq!(node(other.path(), "b").version(), 2);
    }
    #[test]
    fn an_unreadable_file_is_left_in_place_and_read_later() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (path, other) = (dirs[0].path().join(FILE), node(dirs[1].path(), "a"));
        other.generate_first().unwrap();
        // Permissions do not stop root, but reading a directory as a file always fails.
        std::fs::create_dir(&path).unwrap();
        let keys = node(dirs[0].path(), "a");
        assert!(keys.generate_first().is_err() && keys.import(&other.export()).is_err());
        assert!(path.is_dir() && keys.version() == 0);
        std::fs::remove_dir(&path).unwrap();
        let before = node(dirs[0].path(), "a");
        before.generate_first().unwrap();
        assert_eq!(keys.import(&other.export()), Ok(1));
        assert_eq!(keys.version(), 2);
    }
}
