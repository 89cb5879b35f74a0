//! The cells as the store holds them: one record for each.

use std::collections::HashMap;

use mesh_gossip::CellId;
use model::NodeId;
use node_base::state::records::{self, Change, RecordSet};
use store_mvcc::Image;

use crate::cells::plan::{self, Cells};

pub(super) const PREFIX: &str = "gossip/cells/";

/// The cells that one transaction changes.
const CHANGES_MAX: usize = 32;

/// The cells of one image.
#[derive(Debug, Default)]
pub(super) struct Assignments {
    pub(super) revision: i64,
    pub(super) cells: Cells,
    records: RecordSet,
    by_agent: HashMap<NodeId, CellId>,
}

impl Assignments {
    pub(super) fn of(image: &Image) -> Self {
        let records = records::list(image, PREFIX);
        let cells = records.iter().filter_map(|(key, record)| {
            let id = key[PREFIX.len()..].parse().ok()?;
            Some((id, record.decode()?))
        });
        let cells: Cells = cells.collect();
        let mut by_agent = HashMap::new();
        for (id, cell) in &cells {
            by_agent.extend(cell.members.iter().map(|agent| (*agent, CellId(*id))));
        }
        Self {
            revision: image.revision(),
            cells,
            records,
            by_agent,
        }
    }

    /// `None` for an agent that has yet to be assigned.
    pub(super) fn cell_of(&self, agent: Option<NodeId>) -> Option<CellId> {
        let undivided = self.cells.is_empty().then_some(CellId::SERVERS);
        undivided.or_else(|| self.by_agent.get(&agent?).copied())
    }

    pub(super) fn agents(&self) -> impl Iterator<Item = NodeId> {
        self.by_agent.keys().copied()
    }

    pub(super) fn members(&self, cell: CellId) -> impl Iterator<Item = NodeId> {
        let cell = self.cells.get(&cell.0).into_iter();
        cell.flat_map(|cell| cell.members.iter().copied())
    }

    /// The next step towards `planned`.
    pub(super) fn change_towards(&self, planned: &Cells) -> Change {
        let ids = plan::changed(&self.cells, planned).into_iter();
        ids.take(CHANGES_MAX).fold(Change::new(), |change, id| {
            let key = format!("{PREFIX}{id}");
            let revision = self.records.get(&key).map_or(0, |it| it.revision);
            match planned.get(&id) {
                Some(cell) => change.expect(&key, revision).put(&key, cell, None),
                None => change.expect(&key, revision).delete(&key),
            }
        })
    }
}
