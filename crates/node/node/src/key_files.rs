//! Loads the keys and certificates that flags name, without hanging on a mount that does.

use std::time::Duration;

use mesh_gossip::KeyRing;
use node_base::blocking;
use node_base::net::certificates::Certificates;
use node_base::options::NodeOptions;

use crate::error::RunError;

/// It allows for a network mount that is mounted on first use.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn gossip_keys(options: &NodeOptions) -> Result<KeyRing, RunError> {
    let Some(path) = options.gossip_key_file.clone() else {
        return Ok(KeyRing::development());
    };
    Ok(read_in_time(path.display().to_string(), move || KeyRing::load(&path)).await??)
}

pub(crate) async fn certificates(options: &NodeOptions) -> Result<Certificates, RunError> {
    if options.tls_paths().is_empty() {
        return Ok(Certificates::default());
    }
    // One by one first, so that the error names the file.
    for path in options.tls_paths() {
        let path = path.clone();
        read_in_time(path.display().to_string(), move || path.exists()).await?;
    }
    let options = options.clone();
    let load = move || Certificates::load(&options);
    Ok(read_in_time("the TLS files".to_owned(), load).await??)
}

async fn read_in_time<T: Send + 'static>(
    files: String,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, RunError> {
    let result = tokio::time::timeout(READ_TIMEOUT, blocking::run_detached(&files, read)).await;
    result.map_err(|_| RunError::Unresponsive(files))
}
