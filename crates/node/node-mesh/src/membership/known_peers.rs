//! Persists the gossip addresses of recently seen peers, which serve as additional seeds after a
//! restart.
//!
//! The file has one address per line. If it is lost, the node relies on `--join` alone.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use mesh_gossip::Peers;
use node_base::state::info::NodeInfo;
use tokio::sync::watch;

/// The file's name in the data directory.
const FILE: &str = "known-peers";
/// The number of addresses kept. One live peer is enough to rejoin.
const PEERS_MAX: usize = 64;

/// Loads the saved addresses as seeds. An unreadable file yields none.
pub fn load(data_dir: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(data_dir.join(FILE)).unwrap_or_default();
    let addresses = text
        .lines()
        .filter_map(|line| line.parse::<SocketAddr>().ok());
    addresses
        .take(PEERS_MAX)
        .map(|address| address.to_string())
        .collect()
}

/// Keeps the file up to date; never returns. The file is not emptied when all peers are gone, as
/// those are the ones to look for.
pub async fn persist(mut peers: watch::Receiver<Arc<Peers>>, info: Arc<NodeInfo>) {
    let mut saved = BTreeSet::new();
    loop {
        let alive: BTreeSet<SocketAddr> = peers
            .borrow_and_update()
            .members()
            .filter_map(|peer| peer.metadata.identity.gossip_addr)
            .take(PEERS_MAX)
            .collect();
        if !alive.is_empty() && !alive.is_subset(&saved) {
            let text: String = alive.iter().map(|address| format!("{address}\n")).collect();
            let save = move |dir: &Path| atomic_file::replace(&dir.join(FILE), text.as_bytes());
            match info.with_data_dir(save).await {
                Ok(()) => saved = alive,
                Err(error) => tracing::warn!(%error, "failed to save the known peers"),
            }
        }
        if peers.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_malformed_lines() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()), Vec::<String>::new());
        std::fs::write(
            dir.path().join(FILE),
            "127.0.0.1:1\n\u{0}garbage\n[::1]:2\n127.0",
        )
        .unwrap();
        assert_eq!(load(dir.path()), ["127.0.0.1:1", "[::1]:2"]);
    }
}
