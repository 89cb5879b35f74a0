//! Applies a range's options to the visible keys: limit, revision filters, sorting, keys only and
//! count only. Their meaning, also in combination, is etcd's.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use crate::command::response::RangeResult;
use crate::command::{RangeOp, SortOrder, SortTarget};
use crate::config_history;
use crate::key_value::{KeyValue, SharedKeyValue};

/// Evaluates `op` over the visible key-values of its range, which must be ordered by key.
pub(crate) fn run<'a>(
    op: &RangeOp,
    visible: impl Iterator<Item = &'a SharedKeyValue>,
) -> RangeResult {
    if config_history::hides_keys(&op.range) {
        collect(
            op,
            visible.filter(|kv| !config_history::is_protected(&kv.key)),
        )
    } else {
        collect(op, visible)
    }
}

fn collect<'a>(op: &RangeOp, visible: impl Iterator<Item = &'a SharedKeyValue>) -> RangeResult {
    if op.count_only {
        return RangeResult {
            count: visible.count(),
            ..RangeResult::default()
        };
    }
    let wanted = fetch_limit(op);
    let mut kvs = Vec::new();
    let mut count = 0;
    for kv in visible {
        count += 1;
        if kvs.len() < wanted && passes(op, kv) {
            kvs.push(kv.clone());
        }
    }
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

/// How many key-values to collect: all of them if they are sorted or filtered, otherwise one more
/// than the limit, to detect whether there are more.
fn fetch_limit(op: &RangeOp) -> usize {
    let sorted = match op.order {
        None | Some((_, SortOrder::None) | (SortTarget::Key, SortOrder::Ascend)) => false,
        Some(_) => true,
    };
    let filtered = op.min_mod_revision != 0
        || op.max_mod_revision != 0
        || op.min_create_revision != 0
        || op.max_create_revision != 0;
    if op.limit == 0 || sorted || filtered {
        usize::MAX
    } else {
        op.limit.saturating_add(1)
    }
}

fn passes(op: &RangeOp, kv: &KeyValue) -> bool {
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

fn by_target(target: SortTarget, left: &KeyValue, right: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => left.key.cmp(&right.key),
        SortTarget::Version => left.version.cmp(&right.version),
        SortTarget::Create => left.create_revision.cmp(&right.create_revision),
        SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
        SortTarget::Value => left.value.cmp(&right.value),
    }
}

fn strip_value(kv: &mut SharedKeyValue) {
    if !kv.value.is_empty() {
        *kv = Arc::new(KeyValue {
            value: Bytes::new(),
            ..KeyValue::clone(kv)
        });
    }
}
