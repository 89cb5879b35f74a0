//! What nodes answer from their own copies: one state that was, however old.
//!
//! Owns the rules for such answers. Never asks how old they are.

use std::collections::{BTreeMap, HashMap};

use super::Violation;

/// Keys with their values and the revisions that wrote these. Every transaction writes all keys.
pub(crate) type Rows = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// One answer. Those of one node are in the order in which they came.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Local {
    pub(crate) node: usize,
    /// Which start of the node it was: a copy may be older after a restart.
    pub(crate) start: u32,
    pub(crate) revision: i64,
    pub(crate) rows: Rows,
}

/// A copy has all rows of one transaction, or none before the first; it never goes back while its node
/// runs, but as often as that is `excused` for each node; and it is what the store had at its revision, as far
/// as `truth` and the acknowledged `writes` tell: each by its revision. Each node must have told some.
pub(crate) fn check(
    copies: &[Local],
    excused: &[usize],
    truth: &BTreeMap<i64, Rows>,
    writes: &BTreeMap<i64, Rows>,
) -> Result<(), Violation> {
    let mut newest: HashMap<(usize, u32), &Local> = HashMap::new();
    let mut excused = excused.to_vec();
    let keys = writes.values().next().map(BTreeMap::len);
    for copy in copies {
        let written = copy.written();
        let whole = copy.rows.is_empty() || keys.is_none_or(|keys| copy.rows.len() == keys);
        if !whole || copy.rows.values().any(|(_, revision)| *revision != written) {
            return Err(shown("a copy has half of a transaction", &[copy]));
        }
        if let Some(before) = newest.insert((copy.node, copy.start), copy)
            && (copy.revision < before.revision || written < before.written())
        {
            let Some(fewer) = excused[copy.node].checked_sub(1) else {
                return Err(shown("a copy went back", &[before, copy]));
            };
            excused[copy.node] = fewer;
        }
        // After the last write that was acknowledged there may be one of unknown outcome.
        let last = writes.range(..=copy.revision).next_back();
        let differs =
            |(at, rows): (&i64, &Rows)| written < *at || (written == *at && copy.rows != *rows);
        let known = truth.get(&copy.revision);
        if last.is_some_and(differs)
            || known.is_some_and(|rows| *rows != copy.rows)
            || written > copy.revision
        {
            return Err(shown("a copy is of no state that was", &[copy]));
        }
    }
    let told = |node| copies.iter().any(|copy| copy.node == node);
    match (0..excused.len()).find(|&node| !told(node)) {
        None => Ok(()),
        Some(silent) => Err(Violation::undecided(&format!(
            "n{} never told its copy",
            silent + 1
        ))),
    }
}

impl Local {
    /// The revision that wrote its rows; 0 if there are none.
    fn written(&self) -> i64 {
        let first = self.rows.values().next();
        first.map_or(0, |(_, revision)| *revision)
    }
}

fn shown(what: &str, copies: &[&Local]) -> Violation {
    let told = |copy: &&Local| {
        let (node, revision) = (copy.node + 1, copy.revision);
        let rows = copy.rows.iter().map(|(key, (value, written))| {
            let (key, value) = (String::from_utf8_lossy(key), String::from_utf8_lossy(value));
            format!("{key} = {value} of revision {written}")
        });
        let rows: Vec<String> = rows.collect();
        format!("n{node} at revision {revision}: {}", rows.join(", "))
    };
    Violation::new(what, copies.iter().map(told))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(written: [i64; 2]) -> Rows {
        let keys = [b"a".to_vec(), b"b".to_vec()].into_iter();
        let values = written.map(|revision| (revision.to_string().into_bytes(), revision));
        keys.zip(values).collect()
    }

    fn copy(node: usize, start: u32, revision: i64, written: i64) -> Local {
        Local {
            node,
            start,
            revision,
            rows: rows([written; 2]),
        }
    }

    /// Nobody knows what became of the write at revision 8.
    fn writes() -> BTreeMap<i64, Rows> {
        BTreeMap::from([3, 10].map(|revision| (revision, rows([revision; 2]))))
    }

    #[test]
    fn copies_may_be_old_and_older_after_a_restart() {
        let copies = [
            Local {
                rows: Rows::new(),
                ..copy(0, 0, 2, 0)
            },
            copy(0, 0, 9, 8),
            copy(1, 0, 4, 3),
            copy(0, 0, 9, 8),
            copy(0, 1, 4, 3),
        ];
        let truth = BTreeMap::from([(9, rows([8; 2])), (4, rows([3; 2]))]);
        assert_eq!(check(&copies, &[0; 2], &truth, &writes()), Ok(()));
        let silent = check(&copies, &[0; 3], &truth, &writes()).expect_err("no pass");
        assert!(silent.is_undecided() && silent.what.contains("n3"));
    }

    #[test]
    fn a_copy_may_go_back_as_often_as_its_node_said_so() {
        let copies = [
            copy(1, 0, 9, 8),
            copy(1, 0, 4, 3),
            copy(0, 0, 4, 3),
            copy(1, 0, 9, 8),
            copy(1, 0, 4, 3),
        ];
        let check = |excused: [usize; 2]| check(&copies, &excused, &BTreeMap::new(), &writes());
        assert_eq!(check([0, 2]), Ok(()));
        assert_eq!(
            check([2, 1]).expect_err("once too often").what,
            "a copy went back"
        );
    }

    #[test]
    fn each_fault_is_named() {
        let truth = BTreeMap::from([(9, rows([8; 2]))]);
        let fault = |copies: &[Local]| {
            let checked = check(copies, &[0], &truth, &writes());
            checked.expect_err("a violation").what
        };
        let torn = Local {
            rows: rows([3, 4]),
            ..copy(0, 0, 4, 4)
        };
        assert_eq!(fault(&[torn]), "a copy has half of a transaction");
        let mut part = copy(0, 0, 4, 3);
        part.rows.pop_last();
        assert_eq!(fault(&[part]), "a copy has half of a transaction");
        let back = [copy(0, 0, 5, 3), copy(0, 0, 4, 3)];
        assert_eq!(fault(&back), "a copy went back");
        let back = [copy(0, 0, 8, 8), copy(0, 0, 8, 3)];
        assert_eq!(fault(&back), "a copy went back");
        let mut other = copy(0, 0, 5, 3);
        other.rows.insert(b"a".to_vec(), (b"7".to_vec(), 3));
        let empty = Local {
            rows: Rows::new(),
            ..copy(0, 0, 5, 0)
        };
        // Against the truth, without an acknowledged write, with another one, without any row.
        for wrong in [copy(0, 0, 9, 7), copy(0, 0, 11, 8), other, empty] {
            assert_eq!(fault(&[wrong]), "a copy is of no state that was");
        }
    }
}
