//! How a value is stored, and which keys belong to a document.

use std::str::FromStr;

use serde_json::Value;

/// How the leaves of a document are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// A value is its text, so `4` and `"4"` are the same. Only a list is stored as JSON.
    #[default]
    Text,
    /// Every value is JSON.
    Json,
}

/// The name of an encoding is neither `text` nor `json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected `text` or `json`")]
pub struct UnknownEncoding;

impl FromStr for Encoding {
    type Err = UnknownEncoding;

    fn from_str(name: &str) -> Result<Self, UnknownEncoding> {
        match name {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(UnknownEncoding),
        }
    }
}

impl Encoding {
    /// Whether a stored key, with its prefix, is part of a document. Those of locks are not, so
    /// that taking a lock neither breaks nor changes the config around it.
    ///
    /// A candidate of an election and a registered instance are also named after their lease, but
    /// they publish a value. They are included if this encoding can read it.
    pub fn includes(self, key: &[u8], value: &[u8], lease: i64) -> bool {
        if lease == 0 {
            return true;
        }
        let is_queued = key.ends_with(format!("/{lease:x}").as_bytes());
        match self {
            Self::Text => !(is_queued && is_lock_holder(value)),
            Self::Json => !(is_queued || value.is_empty()) || check_json(value).is_ok(),
        }
    }
}

/// etcd's locks have no value, and Skein's have `HOST pid PID`.
fn is_lock_holder(value: &[u8]) -> bool {
    let holder = str::from_utf8(value).ok();
    let parts = holder.and_then(|text| text.rsplit_once(" pid "));
    value.is_empty() || parts.is_some_and(|(_, pid)| pid.parse::<u32>().is_ok())
}

/// Checks that [`Encoding::Json`] can read a value.
///
/// # Errors
/// The problem and its remedy, which never quote the value.
pub fn check_json(value: &[u8]) -> Result<(), String> {
    // Unlike `IgnoredAny`, this also checks the text of strings, and limits the depth.
    match serde_json::from_slice::<Value>(value) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!(
            "the value is not JSON ({error}); put text in double quotes"
        )),
    }
}
