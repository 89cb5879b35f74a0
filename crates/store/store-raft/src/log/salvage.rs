//! Selects the entries of a corrupt log that continue an applied state.

use std::io;
use std::path::Path;

use store_disk::{Salvage, Wal};

use super::{decode, decode_log_id, encode};
use crate::types::{Entry, LogId};
use crate::wire;

/// A corrupt log, split at the first missing entry after the applied state.
pub(crate) struct SalvagedLog {
    /// The entries before that one, and the commit position as far as it covers them.
    pub(crate) usable: Wal,
    /// The intact entries after it.
    pub(crate) dropped: Vec<Entry>,
    /// The last index that any intact record mentions, or 0 for none.
    pub(crate) end: u64,
}

/// Reads what is left of the log in `data_dir` after `applied`. Blocks.
pub(crate) fn salvage(data_dir: &Path, applied: Option<LogId>) -> io::Result<SalvagedLog> {
    let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    let found = Salvage::read(data_dir, after(applied));
    let committed = found.committed.map(decode_log_id).transpose()?;
    let end = found.entries.keys().next_back().copied();
    let end = end.max(committed.map(|id| id.index)).unwrap_or(0);
    let (mut usable, mut dropped) = (Vec::new(), Vec::new());
    let (mut last, mut last_gaps) = (applied, None);
    for (index, salvaged) in found.entries {
        let entry = decode(salvaged.payload.clone())?;
        let follows = last.is_none_or(|last| {
            // Consecutive entries of one leader belong together, whatever is missing between them.
            let is_unbroken = last_gaps.is_none_or(|gaps| gaps == salvaged.gaps);
            let leader = entry.log_id.leader_id;
            leader == last.leader_id || (is_unbroken && leader.term >= last.leader_id.term)
        });
        if index == after(last) && follows {
            (last, last_gaps) = (Some(entry.log_id), Some(salvaged.gaps));
            usable.push((index, salvaged.payload));
        } else {
            dropped.push(entry);
        }
    }
    let committed = committed
        .zip(last)
        .map(|(committed, last)| std::cmp::min_by_key(committed, last, |id| id.index));
    let committed = committed.map(|id| encode(&wire::log_id_to_pb(&id)));
    Ok(SalvagedLog {
        usable: Wal::in_memory(usable, committed),
        dropped,
        end,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use model::NodeId;
    use openraft::EntryPayload;
    use store_disk::{DataDir, WalOptions};

    use super::*;
    use crate::log::completed;
    use crate::types::LeaderId;

    fn id(term: u64, index: u64) -> LogId {
        let node_id = NodeId(term);
        LogId::new(LeaderId { term, node_id }, index)
    }

    /// Writes each entry as a batch, after a truncation if it replaces one, and zeroes the batches
    /// in `damaged`. Returns what is usable after entry 1, and the end of the log.
    async fn salvaged(ids: &[LogId], damaged: std::ops::Range<usize>) -> (Vec<LogId>, u64) {
        let dir = tempfile::tempdir().unwrap();
        let options = WalOptions {
            segment_bytes: 4096,
            ..WalOptions::default()
        };
        let (wal, _) = Wal::open(&DataDir::open(dir.path()).unwrap(), options).unwrap();
        let file = dir.path().join("wal/0000000000000001.wal");
        let end = || {
            fs::read(&file)
                .unwrap()
                .iter()
                .rposition(|it| *it != 0)
                .unwrap()
                + 1
        };
        let mut ends = vec![end()];
        for &log_id in ids {
            if wal.state().last >= Some(log_id.index) {
                wal.truncate_after(Some(log_id.index - 1), Box::new(drop));
            }
            let payload = EntryPayload::Blank;
            let entry = encode(&wire::entry_to_pb(Entry { log_id, payload }));
            let written = completed(|done| wal.append(vec![(log_id.index, entry)], done));
            written.await.unwrap();
            ends.push(end());
        }
        let mut bytes = fs::read(&file).unwrap();
        bytes[ends[damaged.start]..ends[damaged.end]].fill(0);
        fs::write(&file, bytes).unwrap();
        let log = salvage(dir.path(), Some(id(1, 1))).unwrap();
        let usable = log.usable.read(0..u64::MAX).unwrap().into_iter();
        (
            usable.map(|(_, it)| decode(it).unwrap().log_id).collect(),
            log.end,
        )
    }

    #[tokio::test]
    async fn keeps_the_entries_up_to_the_first_missing_one() {
        let ids = [id(1, 1), id(1, 2), id(2, 3), id(2, 4), id(2, 5)];
        assert_eq!(salvaged(&ids, 0..1).await, (ids[1..].to_vec(), 5));
        assert_eq!(salvaged(&ids, 1..2).await, (Vec::new(), 5));
        assert_eq!(salvaged(&ids, 3..4).await, (ids[1..3].to_vec(), 5));
    }

    #[tokio::test]
    async fn never_joins_a_replaced_entry_to_the_successor_of_its_replacement() {
        let ids = [id(1, 1), id(1, 2), id(1, 3), id(2, 3), id(2, 4)];
        let whole = vec![id(1, 2), id(2, 3), id(2, 4)];
        assert_eq!(salvaged(&ids, 0..1).await, (whole, 4));
        assert_eq!(salvaged(&ids, 3..4).await, (ids[1..3].to_vec(), 4));
    }
}
