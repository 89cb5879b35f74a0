//! The checker for serializable (local) reads: each must return a state that existed, however
//! stale.

use std::collections::{BTreeMap, HashMap};

use super::Anomaly;

/// Keys with their values and modification revisions. Every transaction writes all keys.
pub(crate) type KeyValues = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// One serializable read. A node's reads are listed in the order in which they completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalRead {
    pub(crate) node: usize,
    /// The node's start count. Its state may be older after a restart.
    pub(crate) start: u32,
    pub(crate) revision: i64,
    pub(crate) kvs: KeyValues,
}

/// Checks that each read:
///
/// - has all keys of one transaction, or none before the first;
/// - never goes back while its node runs, except `allowed_regressions` times per node;
/// - matches the store's state at its revision, as far as `reference` and the acknowledged `writes`
///   show it.
///
/// The result is undecided unless every node served at least one read.
pub(crate) fn check(
    reads: &[LocalRead],
    allowed_regressions: &[usize],
    reference: &BTreeMap<i64, KeyValues>,
    writes: &BTreeMap<i64, KeyValues>,
) -> Result<(), Anomaly> {
    let mut newest: HashMap<(usize, u32), &LocalRead> = HashMap::new();
    let mut allowed_regressions = allowed_regressions.to_vec();
    let keys = writes.values().next().map(BTreeMap::len);
    for read in reads {
        let written = read.written();
        let complete = read.kvs.is_empty() || keys.is_none_or(|keys| read.kvs.len() == keys);
        if !complete || read.kvs.values().any(|(_, revision)| *revision != written) {
            return Err(anomaly("a read saw a partial transaction", &[read]));
        }
        if let Some(before) = newest.insert((read.node, read.start), read)
            && (read.revision < before.revision || written < before.written())
        {
            let Some(fewer) = allowed_regressions[read.node].checked_sub(1) else {
                return Err(anomaly("a node's state went back", &[before, read]));
            };
            allowed_regressions[read.node] = fewer;
        }
        // A write with an unknown outcome may follow the last acknowledged one.
        let last = writes.range(..=read.revision).next_back();
        let differs =
            |(at, rows): (&i64, &KeyValues)| written < *at || (written == *at && read.kvs != *rows);
        let known = reference.get(&read.revision);
        if last.is_some_and(differs)
            || known.is_some_and(|rows| *rows != read.kvs)
            || written > read.revision
        {
            return Err(anomaly("a read saw a state that never existed", &[read]));
        }
    }
    let has_read = |node| reads.iter().any(|copy| copy.node == node);
    match (0..allowed_regressions.len()).find(|&node| !has_read(node)) {
        None => Ok(()),
        Some(silent) => Err(Anomaly::undecided(&format!(
            "n{} never served a serializable read",
            silent + 1
        ))),
    }
}

impl LocalRead {
    /// The revision that wrote its keys; 0 if there are none.
    fn written(&self) -> i64 {
        let first = self.kvs.values().next();
        first.map_or(0, |(_, revision)| *revision)
    }
}

fn anomaly(summary: &str, reads: &[&LocalRead]) -> Anomaly {
    let describe = |copy: &&LocalRead| {
        let (node, revision) = (copy.node + 1, copy.revision);
        let rows = copy.kvs.iter().map(|(key, (value, written))| {
            let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
            format!("{key} = {value} of revision {written}")
        });
        let rows: Vec<String> = rows.collect();
        format!("n{node} at revision {revision}: {}", rows.join(", "))
    };
    Anomaly::new(summary, reads.iter().map(describe))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(written: [i64; 2]) -> KeyValues {
        let keys = [b"a".to_vec(), b"b".to_vec()].into_iter();
        let values = written.map(|revision| (revision.to_string().into_bytes(), revision));
        keys.zip(values).collect()
    }

    fn local_read(node: usize, start: u32, revision: i64, written: i64) -> LocalRead {
        LocalRead {
            node,
            start,
            revision,
            kvs: rows([written; 2]),
        }
    }

    /// The outcome of the write at revision 8 is unknown.
    fn writes() -> BTreeMap<i64, KeyValues> {
        BTreeMap::from([3, 10].map(|revision| (revision, rows([revision; 2]))))
    }

    #[test]
    fn reads_may_be_stale_and_go_back_after_a_restart() {
        let reads = [
            LocalRead {
                kvs: KeyValues::new(),
                ..local_read(0, 0, 2, 0)
            },
            local_read(0, 0, 9, 8),
            local_read(1, 0, 4, 3),
            local_read(0, 0, 9, 8),
            local_read(0, 1, 4, 3),
        ];
        let reference = BTreeMap::from([(9, rows([8; 2])), (4, rows([3; 2]))]);
        assert_eq!(check(&reads, &[0; 2], &reference, &writes()), Ok(()));
        let silent = check(&reads, &[0; 3], &reference, &writes()).expect_err("no pass");
        assert!(silent.is_undecided() && silent.summary.contains("n3"));
    }

    #[test]
    fn a_node_may_go_back_as_often_as_it_logged() {
        let reads = [
            local_read(1, 0, 9, 8),
            local_read(1, 0, 4, 3),
            local_read(0, 0, 4, 3),
            local_read(1, 0, 9, 8),
            local_read(1, 0, 4, 3),
        ];
        let check = |excused: [usize; 2]| check(&reads, &excused, &BTreeMap::new(), &writes());
        assert_eq!(check([0, 2]), Ok(()));
        assert_eq!(
            check([2, 1]).expect_err("once too often").summary,
            "a node's state went back"
        );
    }

    #[test]
    fn each_anomaly_is_named() {
        let reference = BTreeMap::from([(9, rows([8; 2]))]);
        let anomaly = |reads: &[LocalRead]| {
            let checked = check(reads, &[0], &reference, &writes());
            checked.expect_err("an anomaly").summary
        };
        let torn = LocalRead {
            kvs: rows([3, 4]),
            ..local_read(0, 0, 4, 4)
        };
        assert_eq!(anomaly(&[torn]), "a read saw a partial transaction");
        let mut part = local_read(0, 0, 4, 3);
        part.kvs.pop_last();
        assert_eq!(anomaly(&[part]), "a read saw a partial transaction");
        let back = [local_read(0, 0, 5, 3), local_read(0, 0, 4, 3)];
        assert_eq!(anomaly(&back), "a node's state went back");
        let back = [local_read(0, 0, 8, 8), local_read(0, 0, 8, 3)];
        assert_eq!(anomaly(&back), "a node's state went back");
        let mut other = local_read(0, 0, 5, 3);
        other.kvs.insert(b"a".to_vec(), (b"7".to_vec(), 3));
        let empty = LocalRead {
            kvs: KeyValues::new(),
            ..local_read(0, 0, 5, 0)
        };
        // Differs from the reference, misses an acknowledged write, has a wrong value, has no keys.
        for wrong in [
            local_read(0, 0, 9, 7),
            local_read(0, 0, 11, 8),
            other,
            empty,
        ] {
            assert_eq!(anomaly(&[wrong]), "a read saw a state that never existed");
        }
    }
}
