//! A copy of the data keys outside a running node, for backups and restores.

use std::path::Path;

use mesh_identity::unix_now;
use node_base::state::records::sealing_name;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;

use super::ring::{DataKey, DataKeyRing, KeyRingError};
use super::{DataKeyError, FILE, read, write};

/// No record has this key, so a node never seals anything that could pass as a proof.
const PROOF_NAME: &str = "proof-of-possession";

/// The contents of a `data-keys` file.
#[derive(Debug, Default)]
pub struct DataKeyFile(pub(super) DataKeyRing);

impl DataKeyFile {
    /// Reads a data key file.
    ///
    /// # Errors
    /// The file is missing, unreadable or corrupt.
    pub fn read(file: &Path) -> Result<Self, DataKeyError> {
        if let Err(source) = std::fs::metadata(file) {
            let path = file.to_owned();
            return Err(DataKeyError::Io { path, source });
        }
        read(file).map(Self)
    }

    /// Parses the contents of a data key file.
    ///
    /// # Errors
    /// A line is malformed.
    pub fn parse(text: &str) -> Result<Self, KeyRingError> {
        DataKeyRing::parse(text).map(Self)
    }

    /// The contents of the file.
    pub fn text(&self) -> String {
        self.0.text()
    }

    /// Adds a key that takes over from the others.
    #[must_use]
    pub fn with_new_key(mut self) -> Self {
        let now_ms = unix_now().saturating_mul(1000);
        if self.0.rotate(now_ms).is_err() {
            self.0.add(DataKey::generate(now_ms));
        }
        self
    }

    /// Whether one of the keys decrypts `secret`, which was sealed for `name`.
    pub(crate) fn opens(&self, name: &ResourceName, secret: &PrivateKey) -> bool {
        let opened = || {
            let (id, text) = secret.sealed()?;
            self.0.find(id)?.open(name, text)
        };
        opened().is_some()
    }

    /// Shows that the author of `statement` has the newest key, without revealing it. Returns
    /// `None` if there is no key.
    pub fn prove(&self, statement: &[&str]) -> Option<String> {
        let key = self.0.newest()?;
        let sealed = key.seal(&sealing_name(PROOF_NAME), &statement.join("\n"));
        Some(sealed.sealed()?.1.to_owned())
    }

    /// Checks the result of [`prove`](Self::prove).
    pub fn verifies(&self, statement: &[&str], proof: &str) -> bool {
        let key = self.0.newest();
        let opened = key.and_then(|key| key.open(&sealing_name(PROOF_NAME), proof));
        opened.is_some_and(|opened| *opened == statement.join("\n"))
    }

    /// Adds the keys to those in the data directory of a stopped node.
    ///
    /// # Errors
    /// The node's file cannot be read or written. It is left unchanged.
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

    #[test]
    fn a_proof_holds_for_one_statement_until_the_key_is_rotated() {
        let keys = DataKeyFile::default().with_new_key();
        let proof = keys.prove(&["old", "new"]).unwrap();
        assert!(keys.verifies(&["old", "new"], &proof));
        assert!(!keys.verifies(&["new", "old"], &proof));
        assert!(!keys.verifies(&["old", "new"], ""));
        assert!(!keys.with_new_key().verifies(&["old", "new"], &proof));
    }
}
