//! Keeps a delete that is meant for an application's keys from taking the config with it.

use model::{CONFIG_PREFIX, RESERVED_PREFIX};
use store_mvcc::{Image, KeyRange, Op};
use store_server::AdmissionError;

use super::refusal;

/// Rejects a range that starts outside `/skein/` and covers a resource.
/// Nested transactions cannot write config at all.
pub(super) fn check(image: &Image, ops: &[Op]) -> Result<(), AdmissionError> {
    let resources = KeyRange::prefix(CONFIG_PREFIX);
    let is_wide = |range: &KeyRange| {
        // A range that starts before all resources covers the first one if it covers any.
        !range.start().starts_with(RESERVED_PREFIX.as_bytes())
            && (image.live(&resources).next()).is_some_and(|first| range.contains(first.key()))
    };
    let deletes_config = |op: &Op| matches!(op, Op::Delete(delete) if is_wide(&delete.range));
    if ops.iter().any(deletes_config) {
        return Err(refusal(&format!(
            "{CONFIG_PREFIX}: key: the range also covers the proxy's config; use a narrower range, \
             or delete the prefix {CONFIG_PREFIX} first if the config should go too"
        )));
    }
    Ok(())
}
