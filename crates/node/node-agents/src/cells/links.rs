//! What an agent has heard from each server, and which of them is its source. Does no I/O.

use std::collections::BTreeMap;

use control_api::agent as pb;
use mesh_gossip::{Cell, CellId};
use model::NodeId;

/// The open streams, by the server's address.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Links {
    streams: BTreeMap<String, Link>,
    source: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Link {
    assignment: Option<pb::Assignment>,
    liveness: Option<pb::ServerLiveness>,
}

impl Links {
    /// The newest assignment of any server.
    pub(super) fn cell(&self) -> Option<Cell> {
        let assignments = self.streams.values().flat_map(|it| &it.assignment);
        let newest = assignments.clone().max_by_key(|it| it.revision)?;
        let (id, members) = (
            newest.cell,
            newest.members.iter().copied().map(NodeId).collect(),
        );
        let seeds = assignments
            .filter(|it| it.cell == id)
            .flat_map(|it| &it.seeds);
        let mut seeds = Vec::from_iter(seeds.filter_map(|seed| seed.parse().ok()));
        seeds.sort_unstable();
        seeds.dedup();
        let id = CellId(id);
        Some(Cell { id, seeds, members })
    }

    pub(super) fn source(&self) -> Option<&str> {
        self.source.as_deref()
    }

    pub(super) fn update(
        &mut self,
        server: &str,
        assignment: Option<pb::Assignment>,
        liveness: Option<pb::ServerLiveness>,
        random: usize,
    ) {
        let link = self.streams.entry(server.to_owned()).or_default();
        link.assignment = assignment.or_else(|| link.assignment.take());
        link.liveness = liveness.or_else(|| link.liveness.take());
        self.choose_source(random);
    }

    pub(super) fn remove(&mut self, server: &str, random: usize) {
        self.streams.remove(server);
        self.choose_source(random);
    }

    /// Keeps the source unless all other servers consider it down. That is how an agent notices,
    /// without heartbeats, that its source has lost power or cannot ping.
    fn choose_source(&mut self, random: usize) {
        let is_relayed = self.cell().is_some_and(|cell| cell.id.is_relayed());
        let streams = self.streams.iter().filter(|_| is_relayed);
        let all = Vec::from_iter(streams.filter_map(|(at, it)| Some((at, it.liveness.as_ref()?))));
        let is_confirmed = |sender| all.iter().any(|(_, it)| it.alive.contains(sender));
        let has_confirmed = all.iter().any(|(_, it)| is_confirmed(&it.sender));
        let usable = all
            .iter()
            .filter(|(_, it)| !has_confirmed || is_confirmed(&it.sender));
        let usable = Vec::from_iter(usable.map(|(at, _)| *at));
        if self.source.as_ref().is_none_or(|it| !usable.contains(&it)) {
            let chosen = random.checked_rem(usable.len());
            self.source = chosen.map(|index| usable[index].clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(links: &mut Links, server: &str, cell: u64, revision: i64) {
        let seeds = vec![format!("10.0.0.{server}:1"), "invalid".to_owned()];
        let assignment = pb::Assignment {
            cell,
            seeds,
            revision,
            members: Vec::new(),
        };
        links.update(server, Some(assignment), None, 0);
    }

    fn see(links: &mut Links, sender: u64, alive: &[u64]) {
        let alive = alive.to_vec();
        let liveness = pb::ServerLiveness { sender, alive };
        links.update(&sender.to_string(), None, Some(liveness), 0);
    }

    #[test]
    fn the_newest_assignment_counts_with_the_seeds_of_all_servers_that_agree() {
        let mut links = Links::default();
        assert_eq!(links.cell(), None);
        for (server, cell, revision) in [("1", 7, 20), ("2", 0, 10), ("3", 7, 15)] {
            assign(&mut links, server, cell, revision);
        }
        let cell = links.cell().unwrap();
        assert_eq!((cell.id, cell.seeds.len()), (CellId(7), 2));
    }

    #[test]
    fn the_source_changes_only_if_it_ends_or_all_others_consider_it_down() {
        let mut links = Links::default();
        assign(&mut links, "1", 7, 1);
        see(&mut links, 1, &[2, 3]);
        see(&mut links, 2, &[1, 3]);
        see(&mut links, 3, &[2]);
        assert_eq!(links.source(), Some("1"));
        see(&mut links, 2, &[3]);
        assert_eq!(links.source(), Some("2"));
        see(&mut links, 2, &[1, 3]);
        assert_eq!(links.source(), Some("2"));
        links.remove("2", 0);
        assert_eq!(links.source(), Some("3"));
        assign(&mut links, "1", 0, 2);
        assert_eq!(links.source(), None, "cell 0 needs no relay");
    }
}
