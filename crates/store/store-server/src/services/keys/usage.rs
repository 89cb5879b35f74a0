//! Reports what fills the store, what is watched and who holds each lock, in one pass over the keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use model::SERVICE_KEYS_PREFIX;
use store_api::keyspb;
use store_mvcc::{Caller, Image, KeyRange, SharedKeyValue};

use super::search::readable_ranges;
use crate::services::wait_queue::{entry_suffix, queue_range};

const PREFIXES_MAX: usize = 20;
const WATCHED_MAX: usize = 100;
const LOCKS_MAX: usize = 1000;
/// Longer names and values are truncated.
const NAME_BYTES_MAX: usize = 256;
/// With this many groups of keys, the small ones are merged into shorter prefixes.
const GROUPS_MAX: usize = 4096;
/// They are also merged at the end if there are this many, because no single one tells much then.
const MANY_GROUPS: usize = 256;

/// Leaves `quota_bytes`, `server` and `watchers` to the caller. Blocks.
pub(super) fn usage(
    image: &Image,
    caller: &Caller,
    watches: Vec<(KeyRange, usize)>,
) -> keyspb::UsageResponse {
    let ranges = readable_ranges(image, caller, Bytes::new());
    let mut groups = Groups::default();
    let mut queues = BTreeMap::<Bytes, Queue<'_>>::new();
    let mut more_locks = false;
    // Part of a queue does not show who is first in it.
    let is_readable = |name: &Bytes| image.auth().check_read(caller, &queue_range(name)).is_ok();
    for kv in ranges.iter().flat_map(|range| image.live(range)) {
        groups.add(kv.key(), kv.resident_bytes());
        let Some(name) = lock_name(kv).filter(is_readable) else {
            continue;
        };
        if let Some(queue) = queues.get_mut(&name) {
            queue.waiters += 1;
            if kv.create_revision < queue.holder.create_revision {
                queue.holder = kv;
            }
        } else if queues.len() < LOCKS_MAX {
            queues.insert(
                name,
                Queue {
                    holder: kv,
                    waiters: 0,
                },
            );
        } else {
            more_locks = true;
        }
    }
    let locks = queues.iter().map(|(name, queue)| keyspb::Lock {
        name: truncated(name),
        holder: truncated(&queue.holder.shared_value()),
        lease: queue.holder.lease,
        ttl_seconds: image.lease(queue.holder.lease).map_or(0, |lease| lease.ttl),
        token: queue.holder.create_revision,
        waiters: queue.waiters,
    });
    keyspb::UsageResponse {
        revision: image.revision(),
        compact_revision: image.compact_revision(),
        used_bytes: image.resident_bytes(),
        live_bytes: image.live_bytes(),
        revision_bytes: image.history_bytes(),
        key_history_bytes: image.key_history_bytes(),
        prefixes: groups.largest(),
        watched: watched(image, caller, watches),
        locks: locks.collect(),
        more_locks,
        ..Default::default()
    }
}

struct Queue<'a> {
    holder: &'a SharedKeyValue,
    waiters: u64,
}

fn lock_name(kv: &SharedKeyValue) -> Option<Bytes> {
    if kv.lease == 0 || !model::is_application_key(kv.key()) {
        return None;
    }
    let name = kv.key().strip_suffix(entry_suffix(kv.lease).as_bytes())?;
    Some(kv.shared_key().slice(..name.len()))
}

fn watched(
    image: &Image,
    caller: &Caller,
    watches: Vec<(KeyRange, usize)>,
) -> Vec<keyspb::WatchedRange> {
    let mut counts = BTreeMap::<(Bytes, Bytes), u64>::new();
    for (range, watchers) in watches {
        if image.auth().check_read(caller, &range).is_ok() {
            *counts.entry(range.to_etcd()).or_default() += watchers as u64;
        }
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, watchers)| Reverse(*watchers));
    (counts.into_iter().take(WATCHED_MAX))
        .map(|((key, range_end), watchers)| keyspb::WatchedRange {
            key: truncated(&key),
            range_end: truncated(&range_end),
            watchers,
        })
        .collect()
}

fn truncated(bytes: &Bytes) -> Bytes {
    bytes.slice(..bytes.len().min(NAME_BYTES_MAX))
}

/// Sizes by prefix. Each key counts once, so a prefix excludes the longer ones that are listed.
#[derive(Default)]
struct Groups<'a>(HashMap<&'a [u8], Size>);

#[derive(Default)]
struct Size {
    keys: u64,
    bytes: u64,
}

impl<'a> Groups<'a> {
    /// Keys must be added in order.
    fn add(&mut self, key: &'a [u8], bytes: u64) {
        self.count(group(key), Size { keys: 1, bytes });
        if self.0.len() >= GROUPS_MAX {
            // This ends, because every prefix shrinks to one byte, and few are exempt.
            while self.0.len() > GROUPS_MAX / 2 {
                self.merge_small(key);
            }
        }
    }

    fn largest(mut self) -> Vec<keyspb::PrefixUsage> {
        if self.0.len() >= MANY_GROUPS {
            self.merge_small(b"");
        }
        (self.take_sorted().into_iter().take(PREFIXES_MAX))
            .map(|(prefix, size)| keyspb::PrefixUsage {
                prefix: Bytes::copy_from_slice(prefix),
                keys: size.keys,
                bytes: size.bytes,
            })
            .collect()
    }

    fn count(&mut self, prefix: &'a [u8], size: Size) {
        let total = self.0.entry(prefix).or_default();
        total.keys += size.keys;
        total.bytes += size.bytes;
    }

    /// Exempts the prefixes of `current`, which may still grow.
    fn merge_small(&mut self, current: &[u8]) {
        for (rank, (prefix, size)) in self.take_sorted().into_iter().enumerate() {
            let is_kept = rank < PREFIXES_MAX || current.starts_with(prefix);
            self.count(if is_kept { prefix } else { parent(prefix) }, size);
        }
    }

    fn take_sorted(&mut self) -> Vec<(&'a [u8], Size)> {
        let mut groups = Vec::from_iter(self.0.drain());
        groups.sort_unstable_by_key(|(prefix, size)| (Reverse(size.bytes), *prefix));
        groups
    }
}

/// The prefix that probably names a key's application or kind. It is never empty.
fn group(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(NAME_BYTES_MAX)];
    let depth = match key {
        _ if key.starts_with(SERVICE_KEYS_PREFIX.as_bytes()) => 4,
        [b'/', ..] => 2,
        _ => 1,
    };
    let slashes = (1..key.len()).filter(|&index| key[index] == b'/');
    match slashes.take(depth).last() {
        Some(slash) => &key[..=slash],
        None => stem(key),
    }
}

/// The part of a name before its first number, or up to its first colon.
fn stem(name: &[u8]) -> &[u8] {
    let end = (1..name.len()).find(|&end| name[end].is_ascii_digit() || name[end - 1] == b':');
    &name[..end.unwrap_or(name.len())]
}

/// A shorter prefix, unless this one is a single byte.
fn parent(prefix: &[u8]) -> &[u8] {
    let rest = &prefix[..prefix.len() - 1];
    match rest.iter().rposition(|&byte| byte == b'/') {
        Some(slash) => &prefix[..=slash],
        None if stem(prefix) != prefix => stem(prefix),
        None => &prefix[..1],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_grouped_by_application_or_kind() {
        for (key, prefix) in [
            ("shop/db/url", "shop/"),
            ("/shop/db", "/shop/"),
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/skein/config/default/Cluster/web", "/skein/config/"),
            ("/skein/keys/default/web/a/b", "/skein/keys/default/web/"),
            ("session:ann", "session:"),
            ("job-17", "job-"),
            ("motd", "motd"),
            ("/", "/"),
        ] {
            assert_eq!(group(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
    }

    #[test]
    fn many_small_folders_add_up_to_their_parent() {
        let keys = Vec::from_iter((0..10_000).map(|n| format!("/jobs/{n:04}/state")));
        let mut groups = Groups::default();
        groups.add(b"/app/blobs/a", 500);
        for key in &keys {
            groups.add(key.as_bytes(), 1);
            assert!(groups.0.len() < GROUPS_MAX);
        }
        let largest = groups.largest();
        assert_eq!(largest[0].prefix, "/jobs/");
        assert_eq!(largest[1].prefix, "/app/blobs/");
        assert_eq!(largest.iter().map(|it| it.keys).sum::<u64>(), 10_001);
    }
}
