//! Reads the keys below a prefix page by page, and lists keys in messages.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::escape;
use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX, is_application_key};
use store_api::errors;
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_client::{Client, prefix_end};

use crate::kv::keys::range;
use crate::kv::keys::request::retry;

/// How many keys a message lists.
const LISTED_KEYS_MAX: usize = 20;
const PAGE_KEYS_MIN: i64 = 8;
const PAGE_KEYS_MAX: i64 = 8192;
/// A range can be limited only by its number of keys, which is adjusted towards this size.
const PAGE_BYTES: usize = 4 << 20;

/// The ranges that cover the prefix, without Skein's own keys.
pub(super) fn ranges(prefix: &[u8]) -> Result<Vec<RangeRequest>, CommandError> {
    let reserved = RESERVED_PREFIX.as_bytes();
    let of_services = SERVICE_KEYS_PREFIX.as_bytes();
    if !is_application_key(prefix) {
        return Err(CommandError::usage(format!(
            "the keys below {RESERVED_PREFIX} are Skein's own, except {SERVICE_KEYS_PREFIX}; \
             use `skein config export` or `skein snapshot save`"
        )));
    }
    let whole = whole_range(prefix);
    if !reserved.starts_with(prefix) {
        return Ok(vec![whole]);
    }
    Ok(vec![
        first_page(&whole.key, reserved),
        whole_range(of_services),
        first_page(&prefix_end(reserved), &whole.range_end),
    ])
}

/// The range of all keys that start with `prefix`.
pub(super) fn whole_range(prefix: &[u8]) -> RangeRequest {
    let (start, end) = range(OsStr::from_bytes(prefix), true);
    first_page(&start, &end)
}

fn first_page(start: &[u8], end: &[u8]) -> RangeRequest {
    RangeRequest {
        key: start.to_vec().into(),
        range_end: end.to_vec().into(),
        limit: PAGE_KEYS_MIN,
        ..Default::default()
    }
}

/// Reads a page, and advances `request` past it.
pub(super) async fn next_page(
    store: &Client,
    request: &mut RangeRequest,
) -> Result<RangeResponse, CommandError> {
    let mut result = store.range(request.clone()).await;
    if result.is_err() && request.revision != 0 {
        // The page may have been too large for one response, or for the timeout.
        request.limit = PAGE_KEYS_MIN;
        result = retry(|| store.range(request.clone())).await;
    }
    let page = result.map_err(|error| {
        let mut error = CommandError::from(error);
        if error.message == errors::compacted().message() {
            error.message = format!(
                "revision {} has been compacted, so the result is incomplete; read the latest \
                 revision",
                request.revision
            );
        }
        error
    })?;
    if let Some(last) = page.kvs.last() {
        request.key = [&last.key[..], b"\0"].concat().into();
    }
    let bytes: usize = page
        .kvs
        .iter()
        .map(|kv| kv.key.len() + kv.value.len())
        .sum();
    let fitting = i64::try_from(page.kvs.len() * PAGE_BYTES / bytes.max(1)).unwrap_or(i64::MAX);
    request.limit = fitting
        .min(request.limit * 4)
        .clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
    Ok(page)
}

/// The first keys, and the number of the others.
pub(super) fn names<'a>(mut keys: impl Iterator<Item = &'a Bytes>) -> Vec<String> {
    let listed = keys.by_ref().take(LISTED_KEYS_MAX);
    let mut lines: Vec<_> = listed.map(|key| escape::line(key)).collect();
    if let more @ 1.. = keys.count() {
        lines.push(format!("and {more} more"));
    }
    lines
}

/// Fails with `message` and a list of `keys`, unless there are none.
pub(super) fn refuse_keys<'a>(
    keys: impl Iterator<Item = &'a Bytes>,
    message: &str,
) -> Result<(), CommandError> {
    let lines = names(keys);
    if lines.is_empty() {
        return Ok(());
    }
    Err(CommandError {
        diagnostics: lines.into_iter().map(DiagnosticLine::from_text).collect(),
        ..CommandError::new(ErrorKind::Refused, message)
    })
}
