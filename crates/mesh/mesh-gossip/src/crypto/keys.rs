//! The gossip key ring and its file format. Keys never appear in errors or logs.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use chacha20poly1305::{AeadInOut, Key as KeyBytes, KeyInit, XChaCha20Poly1305, XNonce};
use data_encoding::HEXLOWER_PERMISSIVE;

const KEY_BYTES: usize = 32;

/// Maximum number of keys in a ring. A rotation needs two.
pub const KEYS_MAX: usize = 8;

/// Maximum size of a key file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The publicly known default key. It provides no security.
const DEVELOPMENT_KEY: &[u8; KEY_BYTES] = b"skein-development-key-not-secret";

/// Identifies the key that sealed a datagram. It is sent in clear, so that the receiver need not
/// try every key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyId(pub(crate) [u8; 4]);

/// A key with its id and cipher.
#[derive(Clone)]
pub(crate) struct Key {
    pub(crate) id: KeyId,
    pub(crate) cipher: XChaCha20Poly1305,
    bytes: [u8; KEY_BYTES],
}

impl Key {
    fn new(bytes: [u8; KEY_BYTES]) -> Self {
        let cipher = XChaCha20Poly1305::new(&KeyBytes::from(bytes));
        // The id is the tag of an empty message, which reveals nothing about the key. No datagram
        // uses this nonce: its last eight bytes are a counter that never gets that high.
        let tag = cipher
            .encrypt_inout_detached(
                &XNonce::from([0xff; 24]),
                b"skein gossip key id",
                [].as_mut_slice().into(),
            )
            .expect("an empty message is within the cipher's limit");
        Self {
            id: KeyId([tag[0], tag[1], tag[2], tag[3]]),
            cipher,
            bytes,
        }
    }
}

/// The gossip keys. The first key encrypts, and every key decrypts.
///
/// To rotate, append the new key on every node, then move it first on every node, then remove the
/// old key.
#[derive(Clone)]
pub struct KeyRing {
    keys: Arc<[Key]>,
}

/// A key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read.
    #[error("cannot read gossip key file {path}: {source}; create one with `skein keygen -o FILE`")]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file's contents are invalid.
    #[error("gossip key file {path}: {error}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The parse error.
        error: KeyParseError,
    },
}

/// The contents of a key file are invalid. The message never quotes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyParseError {
    /// The file contains no key.
    #[error(
        "no key found; add a line with 32 random bytes in base64 or hexadecimal (`skein keygen` \
         generates one)"
    )]
    Empty,
    /// The line with this number is not a key.
    #[error(
        "line {0} is not a key of 32 bytes in base64 or hexadecimal; generate one with `skein \
         keygen`"
    )]
    Line(usize),
    /// A key appears twice.
    #[error("line {0} repeats a key; remove it")]
    Repeated(usize),
    /// More than [`KEYS_MAX`] keys.
    #[error("more than {KEYS_MAX} keys; remove those that are no longer in use")]
    TooMany,
    /// The file exceeds the size limit.
    #[error("the file is larger than 64 KiB; expected one key per line")]
    TooLong,
}

impl KeyRing {
    /// Reads a key file: one key per line, in base64 or hexadecimal. Empty lines and `#` comments
    /// are ignored. Logs a warning if the file is accessible to group or others.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let invalid = |error| KeyError::Invalid {
            path: path.to_owned(),
            error,
        };
        let text = read_file(path).map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => invalid(KeyParseError::TooLong),
            _ => KeyError::Read {
                path: path.to_owned(),
                source: error,
            },
        })?;
        Self::parse(&text).map_err(invalid)
    }

    /// Parses the contents of a key file.
    pub fn parse(text: &str) -> Result<Self, KeyParseError> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut numbered = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let bytes = from_hex(line).or_else(|| from_base64(line));
            let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
            numbered.push((number, bytes.ok_or(KeyParseError::Line(number))?));
        }
        Self::from_lines(numbered)
    }

    /// A ring of these keys, of which the first encrypts. Errors count them as lines.
    pub fn from_keys(keys: &[[u8; KEY_BYTES]]) -> Result<Self, KeyParseError> {
        Self::from_lines((1..).zip(keys.iter().copied()))
    }

    fn from_lines(
        lines: impl IntoIterator<Item = (usize, [u8; KEY_BYTES])>,
    ) -> Result<Self, KeyParseError> {
        let mut keys: Vec<Key> = Vec::new();
        for (number, bytes) in lines {
            let key = Key::new(bytes);
            if keys.iter().any(|other| other.id == key.id) {
                return Err(KeyParseError::Repeated(number));
            }
            if keys.len() == KEYS_MAX {
                return Err(KeyParseError::TooMany);
            }
            keys.push(key);
        }
        if keys.is_empty() {
            return Err(KeyParseError::Empty);
        }
        Ok(Self { keys: keys.into() })
    }

    /// The publicly known development key, for a mesh on one machine. It provides no security.
    pub fn development() -> Self {
        Self {
            keys: Arc::new([Key::new(*DEVELOPMENT_KEY)]),
        }
    }

    /// Whether the ring contains the development key, even if it came from a file.
    pub fn has_development_key(&self) -> bool {
        let published = Key::new(*DEVELOPMENT_KEY).id;
        self.keys.iter().any(|key| key.id == published)
    }

    /// A secret for hashing rate limit keys, which nodes have in common if their first keys are
    /// equal. It reveals nothing about that key.
    pub fn hash_secret(&self) -> [u8; 16] {
        // The secret is key stream. Like the nonce of the key id, this one is in no datagram.
        let mut secret = [0; 16];
        self.primary()
            .cipher
            .encrypt_inout_detached(&XNonce::from([0xfe; 24]), &[], secret.as_mut_slice().into())
            .expect("16 bytes are within the cipher's limit");
        secret
    }

    /// The key that encrypts, for a mesh that starts to manage its keys itself.
    pub fn primary_key(&self) -> [u8; KEY_BYTES] {
        self.primary().bytes
    }

    /// The key used for encryption.
    pub(crate) fn primary(&self) -> &Key {
        &self.keys[0]
    }

    /// The key with `id`.
    pub(crate) fn find(&self, id: KeyId) -> Option<&Key> {
        self.keys.iter().find(|key| key.id == id)
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.keys.iter().map(|key| key.id))
            .finish()
    }
}

fn read_file(path: &Path) -> io::Result<String> {
    use std::io::Read;

    let file = std::fs::File::open(path)?;
    warn_if_readable_by_others(path, &file.metadata()?);
    let mut text = String::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    if read as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(text)
}

#[cfg(unix)]
fn warn_if_readable_by_others(path: &Path, file: &std::fs::Metadata) {
    use std::os::unix::fs::PermissionsExt;

    let mode = file.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        tracing::warn!(
            path = %path.display(),
            mode = format_args!("{mode:o}"),
            "the gossip key file is readable by other users; restrict it with chmod 600"
        );
    }
}

#[cfg(not(unix))]
fn warn_if_readable_by_others(_: &Path, _: &std::fs::Metadata) {}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if text.len() != 2 * KEY_BYTES {
        return None;
    }
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Standard and URL alphabet, with or without padding; bits beyond the last byte must be zero.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    let standard = text.replace('-', "+").replace('_', "/");
    let padded = STANDARD.decode(&standard);
    padded.or_else(|_| STANDARD_NO_PAD.decode(&standard)).ok()
}

#[cfg(test)]
mod tests;
