//! Persists an agent's cell, so that it finds the other members after a restart without servers.

use std::io;
use std::path::Path;

use mesh_gossip::{Cell, CellId};

/// The file's name in the data directory. It holds the cell's id, and does not exist for cell 0.
const FILE: &str = "gossip-cell";

/// The cell that an agent with these saved peers starts in.
///
/// One that has never had a peer waits for its assignment. Each node that passes through cell 0
/// stays in the servers' digests for ten minutes, so many joins would stop their gossip.
pub fn load(data_dir: &Path, known_peers: &[String]) -> Cell {
    let text = std::fs::read_to_string(data_dir.join(FILE)).unwrap_or_default();
    let id = match text.trim().parse() {
        Ok(id) => CellId(id),
        Err(_) if known_peers.is_empty() => CellId::UNASSIGNED,
        Err(_) => CellId::SERVERS,
    };
    let seeds = known_peers.iter().filter_map(|peer| peer.parse().ok());
    Cell {
        id,
        seeds: seeds.collect(),
        ..Cell::default()
    }
}

pub(super) fn save(data_dir: &Path, cell: CellId) -> io::Result<()> {
    let path = data_dir.join(FILE);
    if cell.is_relayed() {
        return atomic_file::replace(&path, format!("{}\n", cell.0).as_bytes());
    }
    std::fs::remove_file(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_returns_to_its_cell_and_a_new_one_waits() {
        let (dir, peers) = (tempfile::tempdir().unwrap(), ["10.0.0.1:1".to_owned()]);
        let cells = || [&[][..], &peers].map(|peers| load(dir.path(), peers).id);
        for _ in 0..2 {
            save(dir.path(), CellId::SERVERS).unwrap();
            assert_eq!(cells(), [CellId::UNASSIGNED, CellId::SERVERS]);
            save(dir.path(), CellId(7)).unwrap();
            assert_eq!(cells(), [CellId(7); 2]);
        }
    }
}
