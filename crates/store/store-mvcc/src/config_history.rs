//! The keys of the config history, which the state machine writes with each config change.
//!
//! | key below `/skein/internal/history/` | value |
//! |---|---|
//! | `versions/NUMBER` | The leader's note about the version, which is opaque here |
//! | `previous/NUMBER/RESOURCE` | The resource before that version; empty if it did not exist |
//! | `span` | The config revisions that the versions account for |
//! | `import` | The session that finished the latest import, which replaced the store's history |
//! | `restore` | The last revision from before the latest restore or skip |
//! | `revert` | The revision that the store skipped to after its servers were last reverted |
//!
//! The config at an earlier revision is the current one with the later versions undone.
//!
//! Clients see these keys only in a range within `/skein/internal/`, so a program that counts,
//! watches or mirrors all keys finds only what it can write.

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision, INTERNAL_PREFIX};

use crate::key_range::{KeyRange, RangeEnd};

/// The records that change atomically with the config. They describe roll-outs.
pub const RECORD_PREFIX: &str = "/skein/internal/rollout/";

const PREFIX: &str = "/skein/internal/history/";
const NOTES: &str = "/skein/internal/history/versions/";
const PREVIOUS: &str = "/skein/internal/history/previous/";
pub(crate) const SPAN_KEY: &str = "/skein/internal/history/span";
pub(crate) const RESTORE_KEY: &str = "/skein/internal/history/restore";
pub(crate) const REVERT_KEY: &str = "/skein/internal/history/revert";
pub(crate) const IMPORT_KEY: &str = "/skein/internal/history/import";

const PROTECTED: [&str; 2] = [PREFIX, RECORD_PREFIX];

/// The first key after those below [`INTERNAL_PREFIX`].
const INTERNAL_END: &[u8] = b"/skein/internal0";

/// Numbers are padded to the width of `u64::MAX`, so that keys sort by version.
const DIGITS: usize = 20;

/// Whether a client's delete skips `key`, so that deleting the config can be undone.
pub fn is_protected(key: &[u8]) -> bool {
    PROTECTED.iter().any(|it| key.starts_with(it.as_bytes()))
}

/// Whether reads, compares and watches of `range` skip the [protected](is_protected) keys in it.
pub fn hides_keys(range: &KeyRange) -> bool {
    let is_internal = |key: &[u8]| key.starts_with(INTERNAL_PREFIX.as_bytes());
    let is_within = match range.end() {
        RangeEnd::Only => return false,
        RangeEnd::Before(end) => is_internal(range.start()) && &end[..] <= INTERNAL_END,
        RangeEnd::Unbounded => false,
    };
    !is_within && range.intersects_prefix(INTERNAL_PREFIX.as_bytes())
}

/// The parts of `range` that it [hides](hides_keys).
pub(crate) fn hidden_ranges(range: &KeyRange) -> impl Iterator<Item = KeyRange> {
    let prefixes = hides_keys(range).then_some(PROTECTED).into_iter().flatten();
    prefixes.filter_map(|prefix| range.intersection(&KeyRange::prefix(prefix)))
}

/// The key of a version's note.
pub fn note_key(number: ConfigRevision) -> Bytes {
    numbered(NOTES, number.0)
}

/// The notes of all versions, oldest first.
pub fn notes() -> KeyRange {
    KeyRange::prefix(NOTES)
}

/// The version that a note's key belongs to.
pub fn number_of_note(key: &[u8]) -> Option<ConfigRevision> {
    parse_number(key.strip_prefix(NOTES.as_bytes())?)
}

/// The previous values of the versions that are later than `after`, up to and including `through`.
/// They are ordered by version, then by config key.
pub fn previous_values(after: ConfigRevision, through: ConfigRevision) -> KeyRange {
    between(PREVIOUS, after, through)
}

/// The config key that the key of a previous value belongs to.
pub fn config_key(previous_key: &[u8]) -> Option<Bytes> {
    let numbered = previous_key.strip_prefix(PREVIOUS.as_bytes())?;
    let resource = numbered.get(DIGITS + 1..)?;
    Some([CONFIG_PREFIX.as_bytes(), resource].concat().into())
}

/// The key of the previous value of `resource`, a key relative to [`CONFIG_PREFIX`].
pub(crate) fn previous_key(number: ConfigRevision, resource: &[u8]) -> Bytes {
    let version = numbered(PREVIOUS, number.0);
    [&version[..], b"/", resource].concat().into()
}

/// All keys of the versions up to and including `number`.
pub(crate) fn keys_through(number: ConfigRevision) -> [KeyRange; 2] {
    [NOTES, PREVIOUS].map(|prefix| between(prefix, ConfigRevision(0), number))
}

fn between(prefix: &str, after: ConfigRevision, through: ConfigRevision) -> KeyRange {
    let bound = |number: ConfigRevision| numbered(prefix, number.0.saturating_add(1));
    KeyRange::from_etcd(bound(after), bound(through))
}

fn numbered(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}{number:0DIGITS$}").into()
}

fn parse_number(digits: &[u8]) -> Option<ConfigRevision> {
    let number = str::from_utf8(digits).ok()?.parse().ok()?;
    Some(ConfigRevision(number))
}

/// Every change after `since`, up to and including `through`, is a kept version or had no effect.
/// A change that is made at cluster version 0.1 does not extend the span, which reveals it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) since: ConfigRevision,
    pub(crate) through: ConfigRevision,
}

impl Span {
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let mut numbers = value.split(|byte| *byte == b'-').map(parse_number);
        Some(Self {
            since: numbers.next()??,
            through: numbers.next()??,
        })
    }

    pub(crate) fn encode(self) -> Bytes {
        format!("{}-{}", self.since, self.through).into()
    }
}
