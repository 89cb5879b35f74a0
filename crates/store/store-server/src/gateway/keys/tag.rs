//! Entity tags, and the headers that list them (RFC 9110, 8.8.3 and 13.1).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderName, HeaderValue};
use sha2::{Digest, Sha256};
use store_mvcc::SharedKeyValue;
use tonic::Status;

/// The tag of a key that does not exist, with which a client can wait for its creation.
const MISSING: HeaderValue = HeaderValue::from_static("\"missing\"");
const HASH_BYTES: usize = 15;

/// The tag of a prefix. It has no revision, because those can repeat after a revert.
pub(super) fn of_document(body: &[u8]) -> HeaderValue {
    hash(&[], body)
}

/// The tag of a key. It covers the revision, so that `If-Match` notices every write.
pub(super) fn of_value(mod_revision: i64, value: &[u8]) -> HeaderValue {
    hash(&mod_revision.to_be_bytes(), value)
}

pub(super) fn of_key(kv: Option<&SharedKeyValue>) -> HeaderValue {
    kv.map_or(MISSING, |kv| of_value(kv.mod_revision, kv.value()))
}

fn hash(head: &[u8], body: &[u8]) -> HeaderValue {
    let digest = Sha256::new_with_prefix(head).chain_update(body).finalize();
    let text = format!("\"{}\"", URL_SAFE_NO_PAD.encode(&digest[..HASH_BYTES]));
    HeaderValue::try_from(text).expect("base64 is valid in a header")
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Tags {
    Any,
    /// With their quotes.
    Listed(Vec<String>),
}

impl Tags {
    /// `None` without the header. Contrary to RFC 9110, a weak tag also matches in `If-Match`: every
    /// tag is sent strong, and still names exactly one write after a compressing proxy has marked it.
    pub(super) fn parse(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, Status> {
        if !headers.contains_key(name) {
            return Ok(None);
        }
        let malformed = || {
            Status::invalid_argument(format!(
                "skein: `{name}` is malformed; send an ETag as you received it, with its quotes"
            ))
        };
        let mut tags = Vec::new();
        for line in headers.get_all(name) {
            let listed = line.to_str().map_err(|_| malformed())?.split(',');
            tags.extend(listed.map(str::trim).filter(|it| !it.is_empty()));
        }
        if tags == ["*"] {
            return Ok(Some(Self::Any));
        }
        let parse = |tag: &str| {
            let strong = tag.strip_prefix("W/").unwrap_or(tag);
            let inner = strong.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
            inner.filter(|it| !it.contains('"')).ok_or_else(malformed)?;
            Ok(strong.to_owned())
        };
        let tags: Result<_, Status> = tags.into_iter().map(parse).collect();
        Ok(Some(Self::Listed(tags?)))
    }

    pub(super) fn matches(&self, tag: &HeaderValue) -> bool {
        match self {
            Self::Any => tag != MISSING,
            Self::Listed(tags) => tags.iter().any(|it| it == tag),
        }
    }
}
