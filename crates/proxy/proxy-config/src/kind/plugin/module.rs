//! How a plugin's module is named, and where the store holds it.
//!
//! A module is larger than the store's request limit, so it is split into chunks. It is the
//! concatenation of their values, in the order of their keys.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use model::MODULE_PREFIX;

use crate::value::name::Name;
use crate::value::{ValueError, text_form};

/// The maximum size of a module.
pub const MODULE_BYTES_MAX: usize = 32 << 20;

/// The length of the index in a chunk's key. It is fixed, so that keys sort by index.
const INDEX_DIGITS: usize = 4;

/// The SHA-256 digest of a module, in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModuleDigest(Box<str>);

impl ModuleDigest {
    /// The digest as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<[u8; 32]> for ModuleDigest {
    fn from(bytes: [u8; 32]) -> Self {
        Self(HEXLOWER.encode(&bytes).into())
    }
}

impl fmt::Display for ModuleDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ModuleDigest {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let digits = text.strip_prefix("sha256:").unwrap_or(text);
        if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self(digits.to_ascii_lowercase().into()));
        }
        let error = "not a SHA-256 digest, which has 64 hexadecimal digits; print it with \
                     `sha256sum FILE`";
        Err(ValueError::new(error.into()))
    }
}

text_form!(
    ModuleDigest,
    "The SHA-256 digest of a module: 64 hexadecimal digits.",
    "^(sha256:)?[0-9A-Fa-f]{64}$"
);

/// Identifies a module in the store. Each namespace has its own modules, so that a role can be
/// limited to them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModuleId {
    /// The namespace of the Plugins that can name it.
    pub namespace: Name,
    /// The digest of its content.
    pub digest: ModuleDigest,
}

impl ModuleId {
    /// The prefix of the keys of its chunks.
    pub fn prefix(&self) -> String {
        format!("{MODULE_PREFIX}{}/{}/", self.namespace, self.digest)
    }

    /// The key of the chunk at `index`, which is below 10,000.
    pub fn chunk_key(&self, index: usize) -> String {
        format!("{}{index:0INDEX_DIGITS$}", self.prefix())
    }

    /// The module that a chunk belongs to; `None` if `key` is not the key of a chunk.
    pub fn of_chunk(key: &[u8]) -> Option<Self> {
        let path = str::from_utf8(key).ok()?.strip_prefix(MODULE_PREFIX)?;
        let (namespace, rest) = path.split_once('/')?;
        let (digest, index) = rest.split_once('/')?;
        let module = Self {
            namespace: namespace.parse().ok()?,
            digest: digest.parse().ok()?,
        };
        let is_index = index.len() == INDEX_DIGITS && index.bytes().all(|b| b.is_ascii_digit());
        (is_index && module.digest.as_str() == digest).then_some(module)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module() -> ModuleId {
        ModuleId {
            namespace: "team".parse().unwrap(),
            digest: [0xab; 32].into(),
        }
    }

    #[test]
    fn chunk_keys_sort_by_index_and_name_their_module() {
        let keys = [0, 9, 10, 9_999].map(|index| module().chunk_key(index));
        assert!(keys.is_sorted());
        for key in keys {
            assert_eq!(ModuleId::of_chunk(key.as_bytes()), Some(module()));
        }
    }

    #[test]
    fn a_chunk_has_only_one_key() {
        let (prefix, digest) = (module().prefix(), module().digest);
        for key in [
            prefix.clone(),
            format!("{prefix}1"),
            format!("{prefix}+001"),
            format!("{prefix}0001/x"),
            format!("{MODULE_PREFIX}{digest}/0001"),
            format!("{MODULE_PREFIX}team/sha256:{digest}/0001"),
            format!("{MODULE_PREFIX}team/{}/0001", "AB".repeat(32)),
        ] {
            assert_eq!(ModuleId::of_chunk(key.as_bytes()), None, "{key}");
        }
    }

    #[test]
    fn a_digest_is_normalized() {
        let written = format!("sha256:{}", "AB".repeat(32));
        assert_eq!(written.parse(), Ok(module().digest));
        assert!("ab".parse::<ModuleDigest>().is_err());
        assert!("xy".repeat(32).parse::<ModuleDigest>().is_err());
    }
}
