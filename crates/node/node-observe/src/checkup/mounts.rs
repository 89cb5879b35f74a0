//! Finds the paths of the node's options whose file systems do not respond.
//!
//! The directories that the node writes to are measured instead, and the audit log reports itself.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_report::report::Disk;
use node_base::blocking;
use node_base::options::NodeOptions;
use tokio::time::timeout;

pub(super) async fn unresponsive(options: &NodeOptions, limit: Duration) -> Vec<Disk> {
    let socket = options.services.socket_path();
    let paths = (options.tls_paths().into_iter().map(|it| ("TLS file", it)))
        .chain(options.gossip_key_file.iter().map(|it| ("gossip key", it)))
        .chain(options.files_roots.iter().map(|it| ("files root", it)))
        .chain(
            options
                .acme_dns_command
                .iter()
                .map(|it| ("DNS command", it)),
        )
        .chain(socket.map(|it| ("service socket", it)));
    let mut probes = Vec::new();
    for (purpose, path) in paths {
        probes.push(probe(purpose, path.clone(), limit));
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// An error is a response too: the task that uses the path reports it.
async fn probe(purpose: &str, path: PathBuf, limit: Duration) -> Option<Disk> {
    let description = format!("{purpose} {}", path.display());
    // Unlike `stat`, this is not served from the cache of a network mount.
    let call = blocking::run_detached(&description, move || rustix::fs::statvfs(&path).is_ok());
    let is_late = timeout(limit, call).await.is_err();
    is_late.then(|| Disk {
        directory: description,
        holds_data: Some(false),
        error: Some(blocking::UNRESPONSIVE.to_owned()),
        ..Disk::default()
    })
}
