//! The data keys of the mesh, which its Secrets are sealed under: this node's copy.
//!
//! Owns the file in the data directory, and who may seal when. They are in no log and no snapshot:
//! `sharing` brings them from node to node.

mod ring;
mod rotation;
mod sharing;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mesh_gossip::KeyRing;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use proxy_server::PrivateKeys;
use store_server::KeyShelf;
use tls::{Fault, Named};
use tokio::sync::watch;

#[cfg(any(test, fuzzing))]
pub(crate) use ring::reads_again;
use ring::{DataKey, Ring, RingFault};
pub(crate) use rotation::renew;
pub(crate) use sharing::share;

/// The file's name in the data directory.
const FILE: &str = "data-keys";
/// Where one goes that cannot be read.
const DAMAGED: &str = "data-keys.damaged";
/// What nodes send each other: keys, and nothing that passes for something else.
const LETTER: &str = "skein data keys 1";
/// What the value of a resource is sealed as on its way to the leader, with its key behind it.
const PARCEL: &str = "skein config 1 ";
/// How long a change of a Secret waits for a data key: a leader has one soon after it is elected.
const SEAL_WAIT: Duration = Duration::from_secs(5);

/// This node's data keys. A clone is another handle.
#[derive(Clone)]
pub(crate) struct DataKeys(Arc<Inner>);

struct Inner {
    path: PathBuf,
    gossip: KeyRing,
    state: Mutex<State>,
    /// Told when this node may seal.
    may_seal: Condvar,
    /// How much is known of keys.
    known: watch::Sender<usize>,
}

#[derive(Default)]
struct State {
    ring: Ring,
    /// The file was there and could not be read, so it may hold more than the ring: nothing is written
    /// before it was.
    is_unread: bool,
    /// The key to seal with: one that most members have on their disks. Only a leader has it.
    sealing: Option<DataKey>,
}

/// The data keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    /// The system refuses the file.
    #[error("cannot use {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The file is none of data keys.
    #[error("{path}: {fault}")]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        fault: RingFault,
    },
}

impl DataKeys {
    /// Those in `data_dir`. A file of other content is set aside: the other nodes have the same keys,
    /// and traffic does not wait for them. One that the system does not let it read stays where it is,
    /// and is read when keys are to be kept. `gossip` is what the nodes know each other by.
    pub(crate) fn load(data_dir: &Path, gossip: KeyRing) -> Self {
        let path = data_dir.join(FILE);
        let (ring, is_unread) = match read(&path) {
            Ok(ring) => (ring, false),
            Err(fault @ DataKeyError::Io { .. }) => {
                tracing::error!(%fault, "no data keys until this file can be read; it stays as it is");
                (Ring::default(), true)
            }
            Err(fault @ DataKeyError::Content { .. }) => {
                let moved = set_aside(data_dir);
                tracing::error!(%fault, ?moved, "no data keys of before; the other nodes have them");
                (Ring::default(), moved.is_err())
            }
        };
        Self(Arc::new(Inner {
            path,
            gossip,
            known: watch::Sender::new(ring.size()),
            state: Mutex::new(State {
                ring,
                is_unread,
                sealing: None,
            }),
            may_seal: Condvar::new(),
        }))
    }

    /// A node with a key of its own, which seals and has no file.
    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        let keys = Self::load(Path::new("/does/not/exist"), KeyRing::development());
        keys.state().ring.add(DataKey::mint(1));
        keys.set_sealing(keys.newest().1.as_deref());
        keys
    }

    /// Whether this node has the data key that a private key is sealed under.
    pub(crate) fn can_open(&self, key: &PrivateKey) -> bool {
        let sealed = key.sealed();
        sealed.is_some_and(|(id, _)| self.state().ring.find(id).is_some())
    }

    /// Seals the private key of a Secret that is about to be stored; waits for a data key if this node
    /// has just begun to lead. Blocks.
    pub(crate) fn seal(&self, secret: &ResourceName, pem: &str) -> Option<PrivateKey> {
        let begun = Instant::now();
        let mut state = self.state();
        while state.sealing.is_none() {
            let left = SEAL_WAIT.checked_sub(begun.elapsed())?;
            let waited = self.0.may_seal.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let sealing = state.sealing.as_ref()?;
        Some(sealing.seal(secret, pem))
    }

    /// Seals the value of a resource for the nodes of the mesh, which is how it travels to the leader.
    pub(crate) fn parcel(&self, key: &str, value: &[u8]) -> Vec<u8> {
        let letter = self.0.gossip.seal_letter(&format!("{PARCEL}{key}"), value);
        [PARCEL.as_bytes(), &letter].concat()
    }

    /// What [`parcel`](Self::parcel) sealed; `None` where the value travelled as it is.
    ///
    /// # Errors
    /// It cannot be opened: what is wrong, and what helps.
    pub(crate) fn open_parcel(
        &self,
        key: &str,
        value: &[u8],
    ) -> Option<Result<Vec<u8>, &'static str>> {
        let letter = value.strip_prefix(PARCEL.as_bytes())?;
        let opened = self.0.gossip.open_letter(&format!("{PARCEL}{key}"), letter);
        Some(opened.ok_or(
            "the node that took this change sealed it under another gossip key; give all nodes the same \
             --gossip-key-file",
        ))
    }

    /// Seals one that will never be stored, for a dry run.
    pub(crate) fn seal_for_show(secret: &ResourceName, pem: &str) -> PrivateKey {
        DataKey::mint(0).seal(secret, pem)
    }

    /// From now on this node seals with the key of this id; `None`: it does not.
    fn set_sealing(&self, id: Option<&str>) {
        let mut state = self.state();
        let id = id.filter(|id| !state.ring.is_retired(id));
        state.sealing = id.and_then(|id| state.ring.find(id)).cloned();
        self.0.may_seal.notify_all();
    }

    /// How much is known of keys, and the id of the one that is to seal.
    fn newest(&self) -> (usize, Option<Box<str>>) {
        let state = self.state();
        let newest = state.ring.newest();
        (state.ring.size(), newest.map(|key| key.id().into()))
    }

    /// Makes a key, unless there is one: a file may have become readable just now.
    fn mint(&self) -> Result<(), DataKeyError> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = since.unwrap_or_default().as_millis();
        let key = DataKey::mint(u64::try_from(now).unwrap_or(u64::MAX));
        self.change(|ring| {
            if ring.size() > 0 {
                return Ok(());
            }
            tracing::info!(
                id = key.id(),
                "made the mesh's data key, which its Secrets are sealed under"
            );
            ring.add(key);
            Ok(())
        })
    }

    /// All of them, for another node to read.
    fn letter(&self) -> Vec<u8> {
        let text = self.state().ring.text();
        self.0.gossip.seal_letter(LETTER, text.as_bytes())
    }

    /// Keeps what another node sent; how much it knew.
    fn take(&self, letter: &[u8]) -> Result<usize, String> {
        let text = self.0.gossip.open_letter(LETTER, letter);
        let text = text.and_then(|text| String::from_utf8(text).ok());
        let text = text.ok_or(
            "data keys came that were not sealed under this mesh's gossip key; give all nodes the same \
             --gossip-key-file",
        )?;
        let told = Ring::parse(&text).map_err(|fault| fault.to_string())?;
        let known = told.size();
        let kept = self.change(|ring| {
            ring.merge(told);
            Ok(())
        });
        kept.map(|()| known).map_err(|fault| fault.to_string())
    }

    /// Changes the ring, on disk first.
    fn change(
        &self,
        change: impl FnOnce(&mut Ring) -> Result<(), RingFault>,
    ) -> Result<(), DataKeyError> {
        let mut state = self.state();
        let path = &self.0.path;
        if state.is_unread {
            state.ring = read(path)?;
            state.is_unread = false;
            self.0.known.send_replace(state.ring.size());
        }
        let mut ring = state.ring.clone();
        change(&mut ring).map_err(|fault| DataKeyError::Content {
            path: path.clone(),
            fault,
        })?;
        if ring.text() == state.ring.text() {
            return Ok(());
        }
        write(path, &ring)?;
        let known = ring.size();
        // What seals no more does not even finish what it began.
        state.sealing = state
            .sealing
            .take()
            .filter(|key| !ring.is_retired(key.id()));
        state.ring = ring;
        drop(state);
        self.0.known.send_replace(known);
        Ok(())
    }

    /// Changes whenever this node learns of a key.
    pub(crate) fn changes(&self) -> watch::Receiver<usize> {
        self.0.known.subscribe()
    }

    fn known(&self) -> usize {
        self.state().ring.size()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKeys({:?})", self.state().ring)
    }
}

impl KeyShelf for DataKeys {
    fn share(&self, sealed: &[u8]) -> Result<Vec<u8>, String> {
        self.take(sealed)?;
        Ok(self.letter())
    }
}

impl PrivateKeys for DataKeys {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, Fault> {
        const AGAIN: &str = "apply the Secret again, with its private key in PEM";
        let named = Named::held("private_key", &format!("Secret/{secret}"), "");
        let Some((id, text)) = key.sealed() else {
            return key
                .pem()
                .cloned()
                .ok_or_else(|| named.fault("there is none", AGAIN));
        };
        let Some(data_key) = self.state().ring.find(id).cloned() else {
            let what =
                format!("it is sealed under the data key {id}, which this node does not have");
            return Err(named.fault(
                what,
                "it comes from the other nodes if one has it; else apply the Secret again, with its \
                 private key in PEM",
            ));
        };
        data_key.open(secret, text).ok_or_else(|| {
            named.fault(
                "it is damaged, or was sealed for a Secret of another name",
                AGAIN,
            )
        })
    }
}

fn read(path: &Path) -> Result<Ring, DataKeyError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(fault) if fault.kind() == io::ErrorKind::NotFound => return Ok(Ring::default()),
        Err(source) => {
            let path = path.to_owned();
            return Err(DataKeyError::Io { path, source });
        }
    };
    Ring::parse(&String::from_utf8_lossy(&bytes)).map_err(|fault| DataKeyError::Content {
        path: path.to_owned(),
        fault,
    })
}

/// Gives the file a name that no other one has: each may be the last copy of a key. Which one that is.
fn set_aside(data_dir: &Path) -> io::Result<PathBuf> {
    let further = (2..).map(|number| format!("{DAMAGED}.{number}"));
    let mut names = std::iter::once(DAMAGED.to_owned()).chain(further);
    let free = names.find_map(|name| {
        let aside = data_dir.join(name);
        (!aside.exists()).then_some(aside)
    });
    let aside = free.ok_or(io::ErrorKind::AlreadyExists)?;
    std::fs::rename(data_dir.join(FILE), &aside)?;
    Ok(aside)
}

fn write(path: &Path, ring: &Ring) -> Result<(), DataKeyError> {
    let written = store_disk::replace_file(path, ring.text().as_bytes());
    written.map_err(|source| DataKeyError::Io {
        path: path.to_owned(),
        source,
    })
}

/// The data keys of a mesh, as each of its nodes keeps them in the file `data-keys`.
#[derive(Debug)]
pub struct DataKeyFile(Ring);

impl DataKeyFile {
    /// Reads a copy of such a file.
    ///
    /// # Errors
    /// [`DataKeyError`].
    pub fn read(file: &Path) -> Result<Self, DataKeyError> {
        if let Err(source) = std::fs::metadata(file) {
            let path = file.to_owned();
            return Err(DataKeyError::Io { path, source });
        }
        read(file).map(Self)
    }

    /// Whether what was sealed under the key of this id can be opened with them.
    pub fn has(&self, id: &str) -> bool {
        self.0.find(id).is_some()
    }

    /// Puts them into the data directory of a node that does not run, beside those that are there.
    ///
    /// # Errors
    /// [`DataKeyError`]; nothing was changed.
    pub fn add_to(&self, data_dir: &Path) -> Result<(), DataKeyError> {
        let path = data_dir.join(FILE);
        let mut ring = read(&path)?;
        ring.restore(self.0.clone());
        write(&path, &ring)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(dir: &Path, gossip: &str) -> DataKeys {
        DataKeys::load(dir, KeyRing::parse(&gossip.repeat(64)).unwrap())
    }

    #[test]
    fn two_nodes_of_a_mesh_have_the_same_keys_once_they_spoke() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [one, two, stranger] = [("a", 0), ("a", 1), ("b", 2)].map(|(gossip, at)| {
            let node = node(dirs[at].path(), gossip);
            node.mint().unwrap();
            node
        });
        let answer = two.share(&one.letter()).unwrap();
        assert_eq!(one.take(&answer), Ok(2));
        assert_eq!(one.state().ring.text(), two.state().ring.text());
        assert!(
            stranger
                .share(&one.letter())
                .unwrap_err()
                .contains("--gossip-key-file")
        );
        assert_eq!((stranger.known(), one.take(b"garbage").is_err()), (1, true));
        // On disk, too.
        let again = node(dirs[0].path(), "a");
        assert_eq!(again.state().ring.text(), two.state().ring.text());

        let name = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        // The one that the others were seen to have, whatever came since.
        let (_, held) = one.newest();
        let newer = DataKey::mint(u64::MAX);
        one.state().ring.add(newer);
        one.set_sealing(held.as_deref());
        let sealed = one.seal(&name, "the key").unwrap();
        assert_eq!(two.open(&name, &sealed).as_deref(), Ok("the key"));
        let fault = stranger.open(&name, &sealed).unwrap_err().to_string();
        assert!(fault.starts_with("Secret/shop: private_key: it is sealed under the data key "));
    }

    #[test]
    fn a_file_that_cannot_be_read_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        std::fs::write(&path, "nonsense").unwrap();
        assert!(DataKeyFile::read(&path).is_err() && DataKeyFile::read(dir.path()).is_err());
        let keys = node(dir.path(), "a");
        assert_eq!(keys.known(), 0);
        keys.mint().unwrap();
        let good = std::fs::read(&path).unwrap();
        std::fs::write(&path, [0xff]).unwrap();
        assert_eq!(node(dir.path(), "a").known(), 0);
        let kept = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        assert_eq!(kept(DAMAGED), b"nonsense");
        assert_eq!(kept("data-keys.damaged.2"), [0xff]);
        std::fs::write(&path, good).unwrap();
        // A copy of a good one brings its keys along.
        let other = tempfile::tempdir().unwrap();
        node(other.path(), "b").mint().unwrap();
        DataKeyFile::read(&path)
            .unwrap()
            .add_to(other.path())
            .unwrap();
        assert_eq!(node(other.path(), "b").known(), 2);
    }
    #[test]
    fn a_file_that_the_system_does_not_give_is_left_and_read_later() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (path, other) = (dirs[0].path().join(FILE), node(dirs[1].path(), "a"));
        other.mint().unwrap();
        // Whoever runs the tests may read every file, but nobody reads a folder as one.
        std::fs::create_dir(&path).unwrap();
        let keys = node(dirs[0].path(), "a");
        assert!(keys.mint().is_err() && keys.take(&other.letter()).is_err());
        assert!(path.is_dir() && keys.known() == 0);
        std::fs::remove_dir(&path).unwrap();
        let before = node(dirs[0].path(), "a");
        before.mint().unwrap();
        assert_eq!(keys.take(&other.letter()), Ok(1));
        assert_eq!(keys.known(), 2);
    }
}
