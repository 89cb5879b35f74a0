//! The data directory of `skein serve`.
//!
//! A standalone node is the only server of an ordinary mesh with the built-in CA, on loopback. So
//! other local users and web pages cannot call its ports, and `skein init` has nothing to convert:
//! it only changes the node's addresses.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::error::CommandError;
use mesh_identity::CredentialsDir;
use serde::{Deserialize, Serialize};
use store_disk::{DataDir, OpenError};

/// The address of all of a standalone node's own ports.
pub(super) const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The default of `skein init --certificate-ttl`.
pub(super) const CERTIFICATE_TTL: Duration = Duration::from_secs(24 * 3600);
pub(super) const FILE: &str = "serve.json";

/// What `skein serve` leaves in its data directory for later commands.
#[derive(Serialize, Deserialize)]
pub(super) struct ServeRecord {
    /// Cleared by `skein init`.
    pub(super) is_standalone: bool,
    /// The served directory, which is the default of `--files-root`. It is not derived from the
    /// config, because writing config must give no access to a machine's files.
    files_root: Option<PathBuf>,
    /// The other allowed directories. Skein 0.4 reads only the first.
    #[serde(default)]
    more_files_roots: Vec<PathBuf>,
}

impl ServeRecord {
    pub(super) fn founding() -> Self {
        Self {
            is_standalone: true,
            files_root: None,
            more_files_roots: Vec::new(),
        }
    }

    pub(super) fn files_roots(&self) -> impl Iterator<Item = &PathBuf> {
        self.files_root.iter().chain(&self.more_files_roots)
    }

    pub(super) fn set_files_roots(&mut self, roots: &[PathBuf]) {
        self.files_root = roots.first().cloned();
        self.more_files_roots = roots.iter().skip(1).cloned().collect();
    }

    pub(super) fn load(data_dir: &Path) -> Result<Option<Self>, CommandError> {
        let path = data_dir.join(FILE);
        let parse = |json: Vec<u8>| serde_json::from_slice(&json).map_err(io::Error::other);
        match std::fs::read(&path).and_then(parse) {
            Ok(record) => Ok(Some(record)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(CommandError::failed(format!(
                "failed to read {}: {error}",
                path.display()
            ))),
        }
    }

    /// The record, if the node is still standalone. `skein node --advertise` can end that too.
    pub(super) fn of_standalone(data_dir: &Path) -> Result<Option<Self>, CommandError> {
        let credentials = CredentialsDir::of_node(data_dir).load()?;
        let is_alone = credentials.is_some_and(|it| {
            it.trust.servers.len() == 1 && it.profile.advertise == Some(IP.to_string())
        });
        Ok(Self::load(data_dir)?.filter(|it| it.is_standalone && is_alone))
    }

    pub(super) fn save(&self, data_dir: &Path) -> Result<(), CommandError> {
        let path = data_dir.join(FILE);
        let json = serde_json::to_vec(self).map_err(io::Error::other);
        let saved = json.and_then(|json| atomic_file::replace(&path, &json));
        saved.map_err(|error| {
            CommandError::failed(format!("failed to write {}: {error}", path.display()))
        })
    }
}

/// Creates the directory if necessary, and locks it. `remedy` applies if a node is running on it.
pub(super) fn lock(data_dir: &Path, remedy: &str) -> Result<DataDir, CommandError> {
    DataDir::open(data_dir).map_err(|error| {
        CommandError::failed(match error {
            OpenError::InUse { .. } => format!(
                "{} is in use by a running node; {remedy}",
                data_dir.display()
            ),
            error => error.to_string(),
        })
    })
}
