//! Divides the agents into cells. Does no I/O.
//!
//! A cell holds agents of one zone. An agent stays in its cell unless that is merged or too large,
//! because a move restarts its shared health checks.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;
use serde::{Deserialize, Serialize};

/// The cells by id, from 1. Without any, all nodes gossip in cell 0.
pub(super) type Cells = BTreeMap<u64, CellRecord>;

/// One cell, as the store holds it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CellRecord {
    pub(super) zone: Option<String>,
    pub(super) members: BTreeSet<NodeId>,
}

/// The mesh to plan for.
#[derive(Debug, Clone)]
pub(super) struct Census {
    /// Each agent with its zone.
    pub(super) agents: BTreeMap<NodeId, Option<String>>,
    pub(super) servers: usize,
    pub(super) cell_size: usize,
}

/// The cells that should follow `current`.
pub(super) fn plan(current: &Cells, census: &Census) -> Cells {
    let (nodes, size) = (census.agents.len() + census.servers, census.cell_size);
    let undivided_max = if current.is_empty() { size } else { size / 2 };
    if nodes <= undivided_max {
        return Cells::new();
    }
    let (mut cells, mut unplaced) = (current.clone(), census.agents.clone());
    for CellRecord { zone, members } in cells.values_mut() {
        let staying = members.iter().filter(|id| unplaced.get(id) == Some(zone));
        *members = staying.take(size).copied().collect();
        members.iter().for_each(|id| drop(unplaced.remove(id)));
    }
    cells.retain(|_, cell| !cell.members.is_empty());
    for (agent, zone) in unplaced {
        let fullest = open_cells(&cells, zone.as_deref(), size).pop();
        let free = || (1..).find(|id| !cells.contains_key(id)).unwrap_or_default();
        let id = fullest.map_or_else(free, |(_, id)| id);
        let members = BTreeSet::new();
        let cell = cells.entry(id).or_insert(CellRecord { zone, members });
        cell.members.insert(agent);
    }
    for zone in BTreeSet::from_iter(cells.values().map(|cell| cell.zone.clone())) {
        while let [(fewest, from), (more, into), ..] = open_cells(&cells, zone.as_deref(), size)[..]
            && fewest + more <= size
        {
            let moved = cells.remove(&from).unwrap_or_default().members;
            cells.entry(into).or_default().members.extend(moved);
        }
    }
    cells
}

/// The ids of the cells that differ.
pub(super) fn changed(before: &Cells, after: &Cells) -> BTreeSet<u64> {
    let ids = before.keys().chain(after.keys()).copied();
    ids.filter(|id| before.get(id) != after.get(id)).collect()
}

/// The sizes and ids of the cells in `zone` that are not full, smallest first.
fn open_cells(cells: &Cells, zone: Option<&str>, size: usize) -> Vec<(usize, u64)> {
    let open = cells.iter();
    let open = open.filter(|(_, it)| it.members.len() < size && it.zone.as_deref() == zone);
    let mut open = Vec::from_iter(open.map(|(id, cell)| (cell.members.len(), *id)));
    open.sort_unstable();
    open
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn census(agents: impl IntoIterator<Item = u64>, cell_size: usize) -> Census {
        let zone = |agent: u64| agent.is_multiple_of(3).then(|| "west".to_owned());
        let agents = agents.into_iter().map(|it| (NodeId(it), zone(it)));
        Census {
            agents: agents.collect(),
            servers: 3,
            cell_size,
        }
    }

    #[test]
    fn cells_form_above_the_size_and_last_down_to_half_of_it() {
        assert_eq!(plan(&Cells::new(), &census(0..13, 16)), Cells::new());
        let cells = plan(&Cells::new(), &census(0..14, 16));
        assert_eq!(cells.len(), 2);
        assert_eq!(plan(&cells, &census(0..6, 16)).len(), 2);
        assert_eq!(plan(&cells, &census(0..5, 16)), Cells::new());
    }

    #[test]
    fn a_join_moves_no_other_agent() {
        let mut cells = plan(&Cells::new(), &census(0..20, 8));
        for agents in 21..80 {
            let next = plan(&cells, &census(0..agents, 8));
            assert!(
                cells
                    .iter()
                    .all(|(id, it)| it.members.is_subset(&next[id].members))
            );
            cells = next;
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 64,
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        /// A plan is stored a few cells at a time, and planned again after each step.
        #[test]
        fn every_agent_ends_in_one_bounded_cell_of_its_zone(
            meshes in prop::collection::vec(
                (prop::collection::btree_set(0..80_u64, 10..60), 2..10_usize),
                1..4,
            ),
        ) {
            let mut cells = Cells::new();
            for (agents, size) in meshes {
                let census = census(agents, size);
                for _ in 0..100 {
                    let next = plan(&cells, &census);
                    for id in changed(&cells, &next).into_iter().take(3) {
                        cells.remove(&id);
                        cells.extend(next.get(&id).map(|cell| (id, cell.clone())));
                    }
                }
                prop_assert_eq!(&plan(&cells, &census), &cells);
                let mut placed = Vec::new();
                for CellRecord { zone, members } in cells.values() {
                    prop_assert!((1..=size).contains(&members.len()));
                    placed.extend(members.iter().map(|id| (*id, zone.clone())));
                }
                placed.sort();
                prop_assert!(cells.len() <= 2 * placed.len() / size + 2);
                prop_assert_eq!(placed, Vec::from_iter(census.agents));
            }
        }
    }
}
