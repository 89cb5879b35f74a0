//! Applies a range's options to the visible keys: limit, revision filters, sorting, keys only and
//! count only. Their meaning, also in combination, is etcd's.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::changes::KeyEvent;
use crate::command::response::RangeResult;
use crate::command::{RangeOp, SortOrder, SortTarget};
use crate::config_history;
use crate::image::Image;
use crate::image::tree::LATEST;
use crate::key_range::{KeyRange, RangeEnd};
use crate::key_value::KeyValue;
use crate::stored::SharedKeyValue;

/// Evaluates `op`, whose revision must be readable. `pending` is as in [`Image::view_at`].
pub(crate) fn run(image: &Image, op: &RangeOp, pending: &[KeyEvent]) -> RangeResult {
    if op.revision <= 0 || (op.revision == image.revision() && pending.is_empty()) {
        let count = |range: &KeyRange| image.live.count_at(range, LATEST);
        return match op.range.end() {
            // The iterator of a scan is large, and each adapter would copy it.
            RangeEnd::Only => collect(op, image.get(op.range.start()).into_iter(), count),
            _ => collect(op, image.live(&op.range), count),
        };
    }
    let past = image.view_at(op.revision, pending);
    collect(op, past.kvs(&op.range), |range| past.count(range))
}

/// The most keys that [`run`] scans at the latest revision.
pub(crate) fn scanned_keys(image: &Image, op: &RangeOp) -> usize {
    let count = |range: &KeyRange| image.live.count_at(range, LATEST);
    if op.count_only {
        0
    } else if is_filtered(op) {
        count(&op.range)
    } else {
        count(&op.range).min(fetch_limit(op).saturating_add(count_hidden(op, count)))
    }
}

fn count_hidden(op: &RangeOp, count: impl Fn(&KeyRange) -> usize) -> usize {
    config_history::hidden_ranges(&op.range)
        .map(|range| count(&range))
        .sum()
}

/// `in_range` is ordered by key. Both it and `count` include hidden keys.
fn collect<'a>(
    op: &RangeOp,
    in_range: impl Iterator<Item = &'a SharedKeyValue>,
    count: impl Fn(&KeyRange) -> usize,
) -> RangeResult {
    let hides = config_history::hides_keys(&op.range);
    let wanted = fetch_limit(op);
    let mut scanned = 0;
    let mut kvs: Vec<SharedKeyValue> = in_range
        .filter(|kv| !hides || !config_history::is_protected(kv.key()))
        .inspect(|_| scanned += 1)
        .filter(|kv| passes(op, kv))
        .take(wanted)
        .cloned()
        .collect();
    let count = if kvs.len() < wanted {
        scanned
    } else {
        count(&op.range) - count_hidden(op, &count)
    };
    sort(op, &mut kvs);
    let more = op.limit > 0 && kvs.len() > op.limit;
    if more {
        kvs.truncate(op.limit);
        // A sorted range has collected every key.
        kvs.shrink_to_fit();
    }
    if op.keys_only {
        kvs.iter_mut().for_each(strip_value);
    }
    RangeResult { kvs, more, count }
}

/// How many key-values to collect: all of them if they are sorted, otherwise one more than the
/// limit, to detect whether there are more.
fn fetch_limit(op: &RangeOp) -> usize {
    let sorts_all = match op.order {
        None | Some((SortTarget::Key, SortOrder::None | SortOrder::Ascend)) => false,
        // Without an order or a filter, etcd applies the limit before it sorts.
        Some((_, SortOrder::None)) => is_filtered(op),
        Some(_) => true,
    };
    if op.count_only {
        0
    } else if op.limit == 0 || sorts_all {
        usize::MAX
    } else {
        op.limit.saturating_add(1)
    }
}

fn is_filtered(op: &RangeOp) -> bool {
    op.min_mod_revision != 0
        || op.max_mod_revision != 0
        || op.min_create_revision != 0
        || op.max_create_revision != 0
}

fn passes(op: &RangeOp, kv: &SharedKeyValue) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(kv.mod_revision, op.min_mod_revision, op.max_mod_revision)
        && within(
            kv.create_revision,
            op.min_create_revision,
            op.max_create_revision,
        )
}

fn sort(op: &RangeOp, kvs: &mut [SharedKeyValue]) {
    match op.order {
        None | Some((SortTarget::Key, SortOrder::None | SortOrder::Ascend)) => {}
        Some((SortTarget::Key, SortOrder::Descend)) => kvs.reverse(),
        Some((target, SortOrder::None | SortOrder::Ascend)) => {
            kvs.sort_by(|left, right| by_target(target, left, right));
        }
        Some((target, SortOrder::Descend)) => {
            kvs.sort_by(|left, right| by_target(target, right, left));
        }
    }
}

fn by_target(target: SortTarget, left: &SharedKeyValue, right: &SharedKeyValue) -> Ordering {
    match target {
        SortTarget::Key => left.key().cmp(right.key()),
        SortTarget::Version => left.version.cmp(&right.version),
        SortTarget::Create => left.create_revision.cmp(&right.create_revision),
        SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
        SortTarget::Value => left.value().cmp(right.value()),
    }
}

fn strip_value(kv: &mut SharedKeyValue) {
    if !kv.value().is_empty() {
        let (value, unpacked) = (Bytes::new(), kv.unpack());
        *kv = KeyValue { value, ..unpacked }.into();
    }
}
