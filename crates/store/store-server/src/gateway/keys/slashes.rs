//! Notices a key that has lost its leading slash.
//!
//! Many clients and proxies merge the slashes of `/v1/keys//shop/`. The result is a valid request
//! for other keys, so only the stored keys can show the mistake.

use bytes::Bytes;
use store_mvcc::{Caller, Image, printable};
use tonic::Status;

use super::request::range_of;

/// Fails if no key shares the first level of `key`, but some would with a leading slash. It looks
/// only at keys that the caller may read.
pub(super) fn check(image: &Image, caller: &Caller, key: &Bytes) -> Result<(), Status> {
    let slash = key.iter().position(|byte| *byte == b'/');
    let sent = key.slice(..slash.map_or(key.len(), |index| index + 1));
    if sent.is_empty() || slash == Some(0) {
        return Ok(());
    }
    let has_keys = |level: &Bytes| {
        let range = range_of(level.clone());
        let is_readable = image.auth().check_read(caller, &range).is_ok();
        is_readable.then(|| image.live(&range).next().is_some())
    };
    // A client that escapes `%2F` again sends those three characters.
    let meant = || Bytes::from([b"/", sent.strip_prefix(b"%2F").unwrap_or(&sent)].concat());
    if has_keys(&sent) != Some(false) || has_keys(&meant()) != Some(true) {
        return Ok(());
    }
    let (meant, sent) = (printable(&meant()), printable(&sent));
    Err(Status::invalid_argument(format!(
        "skein: `{meant}` exists and `{sent}` does not, so a client or a proxy has probably changed \
         the path; write the leading slash as %2F and have both pass the path unchanged, or send \
         `Skein-Force: true` if you mean `{sent}`"
    )))
}
