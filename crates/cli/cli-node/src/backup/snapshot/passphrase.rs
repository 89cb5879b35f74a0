//! The data keys inside a snapshot file, encrypted with a passphrase.
//!
//! The format is a version byte, a salt, a nonce and the ciphertext. Version 1 derives the key with
//! Argon2id and encrypts with XChaCha20-Poly1305.

use std::path::PathBuf;

use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::aead::Aead;
use chacha20poly1305::{Key, KeyInit, XChaCha20Poly1305, XNonce};
use cli_base::client::options::{read_password, variable};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::prompt::{Entries, read_credential};
use node_trust::secrets::data_keys::DataKeyFile;

const VARIABLE: &str = "SKEIN_PASSPHRASE";
const FORMAT_VERSION: u8 = 1;
const SALT_BYTES: usize = 16;
const NONCE_BYTES: usize = 24;
/// The costs of RFC 9106, section 4, for machines with little memory.
const MEMORY_KIB: u32 = 64 * 1024;
const PASSES: u32 = 3;
const LANES: u32 = 4;
/// The file can be attacked offline, so very short passphrases are refused.
const PASSPHRASE_CHARS_MIN: usize = 8;

/// Where the passphrase comes from.
#[derive(Debug, clap::Args)]
pub(super) struct PassphraseSource {
    /// Read the passphrase of the keys from the first line of FILE (`-` for standard input)
    /// [default: SKEIN_PASSPHRASE, or else a prompt]
    #[arg(long, value_name = "FILE")]
    pub(super) passphrase_file: Option<PathBuf>,
}

/// A passphrase. It has no `Debug`, so that it cannot be logged.
pub(super) struct Passphrase(String);

impl PassphraseSource {
    /// Whether the passphrase can be read without a prompt.
    pub(super) fn is_given(&self) -> bool {
        self.passphrase_file.is_some() || variable(VARIABLE).is_some()
    }

    /// Reads the passphrase of an existing file.
    pub(super) fn read(&self) -> Result<Passphrase, CommandError> {
        self.read_with(Entries::One)
    }

    /// Reads a passphrase for a new file.
    pub(super) fn read_new(&self) -> Result<Passphrase, CommandError> {
        let passphrase = self.read_with(Entries::Two)?;
        if passphrase.0.chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(CommandError::usage(format!(
                "the passphrase is too short; use at least {PASSPHRASE_CHARS_MIN} characters"
            )));
        }
        Ok(passphrase)
    }

    fn read_with(&self, entries: Entries) -> Result<Passphrase, CommandError> {
        let text = match (&self.passphrase_file, variable(VARIABLE)) {
            (Some(file), _) => Some(read_password(file)?),
            (None, Some(value)) => value.into_string().ok(),
            (None, None) => String::from_utf8(read_credential("passphrase", entries)?).ok(),
        };
        let text = text.ok_or_else(|| CommandError::usage("the passphrase is not valid UTF-8"))?;
        // Some editors start a file with a byte order mark, which could not be typed later.
        Ok(Passphrase(text.trim_start_matches('\u{feff}').to_owned()))
    }
}

impl Passphrase {
    pub(super) fn encrypt(&self, keys: &DataKeyFile) -> Vec<u8> {
        let (salt, nonce): ([u8; SALT_BYTES], [u8; NONCE_BYTES]) = (rand::random(), rand::random());
        let cipher = self.cipher(&salt);
        let encrypted = cipher.encrypt(&XNonce::from(nonce), keys.text().as_bytes());
        let encrypted = encrypted.expect("the keys are far shorter than the cipher's limit");
        [&[FORMAT_VERSION][..], &salt, &nonce, &encrypted].concat()
    }

    pub(super) fn decrypt(&self, bytes: &[u8]) -> Result<DataKeyFile, CommandError> {
        let refused = |text: &str| CommandError::new(ErrorKind::Refused, text);
        let parts = bytes.strip_prefix(&[FORMAT_VERSION]).and_then(|rest| {
            let (salt, rest) = rest.split_first_chunk::<SALT_BYTES>()?;
            Some((salt, rest.split_first_chunk::<NONCE_BYTES>()?))
        });
        let (salt, (nonce, encrypted)) = parts.ok_or_else(|| {
            refused("the snapshot's keys have an unknown format; use the version that saved it")
        })?;
        let text = self.cipher(salt).decrypt(&XNonce::from(*nonce), encrypted);
        let text = text.map_err(|_| refused("the passphrase is wrong; nothing was changed"))?;
        DataKeyFile::parse(&String::from_utf8_lossy(&text))
            .map_err(|error| refused(&format!("the snapshot's keys are invalid: {error}")))
    }

    fn cipher(&self, salt: &[u8]) -> XChaCha20Poly1305 {
        let params = Params::new(MEMORY_KIB, PASSES, LANES, None).expect("the costs are valid");
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(self.0.as_bytes(), salt, &mut key)
            .expect("the salt and the key have valid lengths");
        XChaCha20Poly1305::new(&Key::from(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_passphrase_decrypts_an_intact_copy() {
        let keys = DataKeyFile::parse("retired 0123456789abcdef\n").unwrap();
        let passphrase = Passphrase("correct horse".to_owned());
        let encrypted = passphrase.encrypt(&keys);
        assert_eq!(passphrase.decrypt(&encrypted).unwrap().text(), keys.text());
        let error = Passphrase("other".to_owned())
            .decrypt(&encrypted)
            .unwrap_err();
        assert!(error.message.contains("passphrase is wrong"));
        for length in 0..=SALT_BYTES + NONCE_BYTES {
            assert!(passphrase.decrypt(&encrypted[..length]).is_err());
        }
    }
}
