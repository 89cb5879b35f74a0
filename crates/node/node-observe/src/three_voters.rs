//! Remembers that the mesh has had three voters, which distinguishes a mesh that has shrunk to two
//! from one that is still growing.
//!
//! The marker is an empty file, which an operator who wants only two voters deletes.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use tokio::sync::watch;

/// The marker's name in the data directory.
const FILE: &str = "three-voters";
/// How often the voters are counted.
const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the marker up to date, and publishes whether it exists. Never returns.
pub async fn track(info: Arc<NodeInfo>, store: StoreHandle, marked: watch::Sender<bool>) {
    let (statuses, mut previous) = (store.opened().await.status_watch(), 0);
    loop {
        let voters = statuses.borrow().voters.len();
        if voters != previous || voters == 2 {
            match info.with_data_dir(move |dir| update(dir, voters)).await {
                Ok(is_marked) => _ = marked.send_replace(is_marked),
                Err(error) => tracing::warn!(%error, "failed to update the file {FILE}"),
            }
        }
        previous = voters;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns whether the marker exists afterwards. Blocks.
fn update(data_dir: &Path, voters: usize) -> io::Result<bool> {
    let path = data_dir.join(FILE);
    match (voters, path.exists()) {
        (3.., false) => atomic_file::replace(&path, b"").map(|()| true),
        // A mesh of one grows again like a new one, as it does after `skein recover`.
        (1, true) => std::fs::remove_file(path).map(|()| false),
        (_, exists) => Ok(exists),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_lasts_from_three_voters_until_one() {
        let dir = tempfile::tempdir().unwrap();
        let marked = [1, 2, 3, 2, 0, 2, 1, 2].map(|voters| update(dir.path(), voters).unwrap());
        assert_eq!(marked, [false, false, true, true, true, true, false, false]);
    }
}
