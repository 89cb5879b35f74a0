//! Checks of decoded fields that `h2` leaves out.
//!
//! Owns the relation between our size limit and the decoder's.

use http::HeaderMap;

/// What a field counts beside its text (RFC 9113, 6.5.2).
const FIELD_OVERHEAD: usize = 32;
/// More than a field can take from HPACK's table, which has 4 KiB.
const TABLE_MARGIN: usize = 8 * 1024;

/// The error text for [`has_invalid_name`].
pub(crate) const INVALID_NAME: &str = "a field name contains a quote";

/// Whether a name is not a token (RFC 9110, 5.6.2). `h2` refuses all other such characters.
pub(crate) fn has_invalid_name(fields: &HeaderMap) -> bool {
    fields.keys().any(|name| name.as_str().contains('"'))
}

/// The `max_header_list_size` for `h2` where our own limit is `bytes_max`.
///
/// `h2` silently drops the trailer fields that exceed its limit, so ours must always be hit first.
/// A block of at most `bytes_max` on the wire has no field above 8/5 of that (Huffman's best ratio)
/// plus a table entry. So if fields were dropped, either the block was larger than `bytes_max`,
/// which the guard sees, or the fields that were kept are.
pub(crate) fn decoder_limit(bytes_max: usize) -> u32 {
    let limit = bytes_max.saturating_mul(3).saturating_add(TABLE_MARGIN);
    u32::try_from(limit).unwrap_or(u32::MAX)
}

/// The size of fields as HTTP/2 counts it.
pub(super) fn list_size(fields: &HeaderMap) -> usize {
    let sizes = fields.iter();
    let sizes = sizes.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD);
    sizes.sum()
}
