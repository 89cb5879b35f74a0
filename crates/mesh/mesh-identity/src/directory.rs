//! The directory in which a node or a login keeps its credentials.
//!
//! Each file is replaced atomically. `identity.json` is written last, and the directory counts as
//! set up once that exists. A crash can leave a certificate and a trust document of different ages,
//! which the next renewal repairs, because it needs only the key.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::ca::placeholder_certificate;
use crate::certificate::Certificate;
use crate::credentials::{Credentials, Profile};
use crate::gossip::GossipKeys;
use crate::id::SpiffeId;
use crate::key::KeyPair;
use crate::service::ServiceCredentials;
use crate::trust::Trust;

const KEY_FILE: &str = "key.pem";
const CERTIFICATE_FILE: &str = "cert.pem";
const CA_FILE: &str = "ca.pem";
const IDENTITY_FILE: &str = "identity.json";
const GOSSIP_KEYS_FILE: &str = "gossip-keys";
const SERVICES_FILE: &str = "services.pem";
const REMOVED_FILE: &str = "removed";

/// Why credentials could not be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// A file could not be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file or the directory could not be written.
    #[error("cannot write {}: {error}", path.display())]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file has the wrong content.
    #[error("{} is damaged: {problem}; restore it, or start again with a new token", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    #[serde(flatten)]
    profile: Profile,
    trust: Trust,
}

/// A credentials directory, which need not exist yet. All methods block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CredentialsDir(PathBuf);

impl CredentialsDir {
    /// The directory at `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The directory of the node with this data directory.
    pub fn of_node(data_dir: &Path) -> Self {
        Self(data_dir.join("credentials"))
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The private key, for other programs.
    pub fn key_file(&self) -> PathBuf {
        self.0.join(KEY_FILE)
    }

    /// The certificate, for other programs.
    pub fn certificate_file(&self) -> PathBuf {
        self.0.join(CERTIFICATE_FILE)
    }

    /// The trusted roots, for other programs.
    pub fn ca_file(&self) -> PathBuf {
        self.0.join(CA_FILE)
    }

    /// Whether it holds credentials. One that cannot be inspected counts, so that `load` reports
    /// the error and a node never starts without authentication by accident.
    pub fn is_set_up(&self) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound};
        let metadata = fs::metadata(self.0.join(IDENTITY_FILE));
        !metadata.is_err_and(|error| matches!(error.kind(), NotFound | NotADirectory))
    }

    /// Reads the credentials. Returns `None` if the directory is not set up.
    ///
    /// A damaged certificate is replaced by one that has expired, since renewal needs only the key.
    pub fn load(&self) -> Result<Option<Credentials>, DirectoryError> {
        if !self.is_set_up() {
            return Ok(None);
        }
        let IdentityFile { profile, trust } =
            self.read(IDENTITY_FILE, |text| serde_json::from_str(text))?;
        let key = self.read(KEY_FILE, KeyPair::from_pem)?;
        let certificate = self.read(CERTIFICATE_FILE, |text| {
            text.parse::<Certificate>().or_else(|_| {
                let id = SpiffeId {
                    trust_domain: trust.trust_domain.clone(),
                    role: profile.role,
                    id: profile.id,
                };
                placeholder_certificate(id, &key)
            })
        })?;
        if *certificate.public_key() != key.public_key() {
            return Err(DirectoryError::Damaged {
                path: self.key_file(),
                problem: format!("it is not the key of {CERTIFICATE_FILE}"),
            });
        }
        let parse_keys = |text: &str| GossipKeys::from_secret(text).ok_or("not a set of keys");
        let gossip_keys = profile
            .role
            .is_node()
            .then(|| self.read(GOSSIP_KEYS_FILE, parse_keys));
        Ok(Some(Credentials {
            profile,
            key,
            certificate,
            trust,
            gossip_keys: gossip_keys.transpose()?,
        }))
    }

    /// Returns the saved key, after generating one if there is none. A join that is repeated after
    /// a lost response thus presents the same key.
    pub fn load_or_create_key(&self) -> Result<KeyPair, DirectoryError> {
        let _lock = self.lock()?;
        if self.key_file().exists() {
            return self.read(KEY_FILE, KeyPair::from_pem);
        }
        let key = KeyPair::generate();
        self.write(KEY_FILE, &key.to_pem())?;
        Ok(key)
    }

    /// Writes the files that have changed, creating the directory if necessary. Several processes
    /// may save at once.
    pub fn save(&self, credentials: &Credentials) -> Result<(), DirectoryError> {
        let _lock = self.lock()?;
        self.write(KEY_FILE, &credentials.key.to_pem())?;
        self.write(CA_FILE, &credentials.trust.roots_pem())?;
        self.write(CERTIFICATE_FILE, credentials.certificate.pem())?;
        if let Some(keys) = &credentials.gossip_keys {
            self.write(GOSSIP_KEYS_FILE, &keys.to_secret())?;
        }
        let identity = IdentityFile {
            profile: credentials.profile.clone(),
            trust: credentials.trust.clone(),
        };
        let json = serde_json::to_string_pretty(&identity).expect("the identity is plain JSON");
        self.write(IDENTITY_FILE, &json)
    }

    /// Reads the saved credentials of the node's services. Those that are damaged or no longer
    /// trusted are left out, since a server can issue them again.
    pub fn load_services(&self, trust: &Trust) -> Result<Vec<ServiceCredentials>, DirectoryError> {
        let path = self.0.join(SERVICES_FILE);
        match fs::read(&path) {
            Ok(pem) => Ok(ServiceCredentials::parse_all(&pem, trust)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(DirectoryError::Read { path, error }),
        }
    }

    /// Replaces the saved credentials of the node's services.
    pub fn save_services(&self, services: &[ServiceCredentials]) -> Result<(), DirectoryError> {
        let pem: String = services.iter().map(ServiceCredentials::to_pem).collect();
        let _lock = self.lock()?;
        self.write(SERVICES_FILE, &pem)
    }

    /// Whether the node was marked as removed while it had this identity in this mesh.
    pub fn is_marked_removed(&self, credentials: &Credentials) -> bool {
        let saved = fs::read_to_string(self.0.join(REMOVED_FILE));
        saved.is_ok_and(|it| it == removal_mark(credentials))
    }

    /// Sets or clears that mark.
    pub fn mark_removed(
        &self,
        credentials: &Credentials,
        is_removed: bool,
    ) -> Result<(), DirectoryError> {
        if !self.is_set_up() || self.is_marked_removed(credentials) == is_removed {
            return Ok(());
        }
        let (_lock, path) = (self.lock()?, self.0.join(REMOVED_FILE));
        if is_removed {
            self.write(REMOVED_FILE, &removal_mark(credentials))
        } else {
            fs::remove_file(&path).map_err(|error| write_error(&path, error))
        }
    }

    /// Deletes the directory, if it exists.
    pub fn remove(&self) -> Result<(), DirectoryError> {
        // An interrupted removal must not leave a directory that still counts as set up.
        let results = [
            fs::remove_file(self.0.join(IDENTITY_FILE)),
            fs::remove_dir_all(&self.0),
        ];
        let mut errors = results.into_iter().filter_map(Result::err);
        let error = errors.find(|error| error.kind() != io::ErrorKind::NotFound);
        error.map_or(Ok(()), |error| Err(write_error(&self.0, error)))
    }

    /// Creates the directory, and excludes other writers until the result is dropped.
    fn lock(&self) -> Result<File, DirectoryError> {
        let lock = || {
            if !self.0.is_dir() {
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(&self.0)?;
                atomic_file::sync_parent(&self.0)?;
            }
            atomic_file::lock_dir(&self.0)
        };
        lock().map_err(|error| write_error(&self.0, error))
    }

    fn read<T, E: ToString>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, DirectoryError> {
        let path = self.0.join(name);
        match fs::read(&path) {
            Ok(bytes) => parse(&String::from_utf8_lossy(&bytes)).map_err(|error| {
                let problem = error.to_string();
                DirectoryError::Damaged { path, problem }
            }),
            Err(error) => Err(DirectoryError::Read { path, error }),
        }
    }

    /// The caller holds the lock.
    fn write(&self, name: &str, text: &str) -> Result<(), DirectoryError> {
        let path = self.0.join(name);
        if fs::read(&path).is_ok_and(|current| current == text.as_bytes()) {
            return Ok(());
        }
        atomic_file::replace(&path, text.as_bytes()).map_err(|error| write_error(&path, error))
    }
}

/// A rejoin changes the identity, and a recovery the mesh, so neither has to clear the mark.
fn removal_mark(Credentials { profile, trust, .. }: &Credentials) -> String {
    format!("{} {}\n", trust.mesh_id, profile.id)
}

fn write_error(path: &Path, error: io::Error) -> DirectoryError {
    let path = path.to_owned();
    DirectoryError::Write { path, error }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::id::Role;
    use crate::testing::{NOW, TestCa};

    #[test]
    fn credentials_are_private_and_survive_concurrent_saves() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = CredentialsDir::of_node(data_dir.path());
        let key = directory.load_or_create_key().unwrap().public_key();
        assert_eq!(directory.load_or_create_key().unwrap().public_key(), key);
        assert!(directory.load().unwrap().is_none());

        let ca = TestCa::new();
        let saved = ca.enroll(1, Role::Agent);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut renewed = saved.clone();
                    renewed.certificate = ca.renew(&saved, NOW);
                    directory.save(&renewed).unwrap();
                    directory.load().unwrap().unwrap();
                });
            }
        });
        let loaded = directory.load().unwrap().unwrap();
        assert_eq!((loaded.profile, loaded.trust), (saved.profile, saved.trust));
        assert_eq!(loaded.gossip_keys, saved.gossip_keys);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(directory.path()), 0o700);
        let files = fs::read_dir(directory.path()).unwrap();
        let modes: Vec<_> = files.map(|file| mode(&file.unwrap().path())).collect();
        assert_eq!(modes, [0o600; 5]);

        directory.remove().unwrap();
        directory.remove().unwrap();
        assert!(!directory.path().exists());
    }

    #[test]
    fn a_damaged_certificate_is_due_for_renewal() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = CredentialsDir::of_node(data_dir.path());
        let ca = TestCa::new();
        directory.save(&ca.enroll(1, Role::Server)).unwrap();
        fs::write(directory.certificate_file(), "").unwrap();
        let mut loaded = directory.load().unwrap().unwrap();
        assert!(loaded.needs_renewal(NOW) && !loaded.certificate.is_valid_at(NOW));
        loaded.to_tls().unwrap();
        let renewed = ca.renew(&loaded, NOW);
        loaded.accept_renewal(renewed, ca.trust()).unwrap();
        assert!(!loaded.needs_renewal(NOW));
    }

    #[test]
    fn a_damaged_file_is_named() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = CredentialsDir::of_node(data_dir.path());
        let credentials = TestCa::new().enroll(1, Role::Server);
        for name in [KEY_FILE, IDENTITY_FILE, GOSSIP_KEYS_FILE] {
            for content in [String::new(), KeyPair::generate().to_pem()] {
                directory.save(&credentials).unwrap();
                fs::write(directory.path().join(name), content).unwrap();
                let error = directory.load().unwrap_err().to_string();
                assert!(error.contains(&format!("{name} is damaged")), "{error}");
            }
        }
    }
}
