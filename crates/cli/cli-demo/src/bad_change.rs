//! Valid config changes that break traffic: a typo, which the impact shows before it is committed,
//! and a route to a dead cluster, which only a roll-out can find.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use tokio::net::TcpSocket;

const TYPO: &str = "\
# This config is valid, but the second route should match /cart.
kind: VirtualHost
name: shop
listeners: [web]
domains: ['*']
routes:
  - { match: { path: /green }, to: green }
  - { match: { path: /crat }, to: blue }
";

/// The changes as files, and the dead endpoint.
pub(crate) struct BadChanges {
    pub(crate) typo: PathBuf,
    pub(crate) dead_cluster: PathBuf,
    /// Bound but not listening, so connections are refused and no other program gets the port.
    _endpoint: TcpSocket,
}

impl BadChanges {
    /// Writes the files into `dir`.
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let endpoint = TcpSocket::new_v4()?;
        endpoint.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let (typo, dead_cluster) = (dir.join("typo.yaml"), dir.join("dead-cluster.yaml"));
        let text = format!(
            "# This config is valid, but nothing listens at the endpoint.\n\
             kind: Cluster\nname: checkout\nendpoints: [\"{}\"]\n---\n\
             kind: VirtualHost\nname: shop\nlisteners: [web]\ndomains: [\"*\"]\n\
             routes:\n  - to: checkout\n",
            endpoint.local_addr()?
        );
        std::fs::write(&typo, TYPO)?;
        std::fs::write(&dead_cluster, text)?;
        Ok(Self {
            typo,
            dead_cluster,
            _endpoint: endpoint,
        })
    }
}
