//! The rule under which older releases applied their logs, beyond those in `store-mvcc`.
//!
//! Old entries are still applied: after an upgrade, and by a new member that receives the leader's
//! log. **Removing the rule silently changes the state that they produce.**

use model::Version;
use store_mvcc::ImageMeta;

/// Whether apply records receipts at this cluster version. Otherwise it ignores a proposal's id.
pub(crate) fn keeps_receipts(meta: ImageMeta) -> bool {
    let first = Version { major: 0, minor: 5 };
    meta.version.is_some_and(|agreed| agreed.version >= first)
}
