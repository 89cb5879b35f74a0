//! How a value is stored, and which keys belong to a document.

use std::fmt;
use std::str::FromStr;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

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
        if !is_lock(key, value, lease) {
            return true;
        }
        match self {
            Self::Text => !(is_queued(key, lease) && is_lock_holder(value)),
            Self::Json => check_json(value).is_ok(),
        }
    }
}

/// Whether a key belongs to a lock or an election, and so needs no format. A lease alone is not
/// enough, because service registrations have one too, and are often named after it.
pub fn is_lock(key: &[u8], value: &[u8], lease: i64) -> bool {
    // npm's `etcd3`: `election/NAME/LEASE`, in decimal, after any namespace.
    let is_of_etcd3 = || {
        let mut parents = key.rsplit(|byte| *byte == b'/').skip(2);
        key.ends_with(format!("/{lease}").as_bytes()) && parents.any(|it| it == b"election")
    };
    // `etcd3gw`: `/locks/NAME`, with a UUID as the value.
    let is_of_etcd3gw = || key.starts_with(b"/locks/") && is_uuid(value);
    lease != 0 && (value.is_empty() || is_queued(key, lease) || is_of_etcd3() || is_of_etcd3gw())
}

fn is_uuid(text: &[u8]) -> bool {
    let groups = text.split(|byte| *byte == b'-');
    groups.map(<[u8]>::len).eq([8, 4, 4, 4, 12])
        && text.iter().all(|it| it.is_ascii_hexdigit() || *it == b'-')
}

/// etcd's recipe: `NAME/LEASE`, in hexadecimal.
fn is_queued(key: &[u8], lease: i64) -> bool {
    key.ends_with(format!("/{lease:x}").as_bytes())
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
pub fn check_json(value: &[u8]) -> Result<(), crate::Error> {
    match serde_json::from_slice(value) {
        Ok(Discarded) => Ok(()),
        Err(error) => Err(crate::Error::with_remedy(
            format!("the value is not JSON ({error})"),
            "put text in double quotes",
        )),
    }
}

/// Any JSON value, of which nothing is kept: its tree could take 30 times the size of its text.
/// Unlike `IgnoredAny`, this also checks the text of strings, and limits the depth.
struct Discarded;

impl<'de> Deserialize<'de> for Discarded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Discarded {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        while members.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}
