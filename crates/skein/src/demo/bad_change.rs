//! A valid config change that breaks all traffic: a route to a cluster that is dead.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use tokio::net::TcpSocket;

/// The change as a file, and the dead endpoint that it names.
pub(crate) struct BadChange {
    file: PathBuf,
    /// Bound but not listening, so connections are refused and no other program gets the port.
    _endpoint: TcpSocket,
}

impl BadChange {
    /// Writes the file into `dir`.
    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let endpoint = TcpSocket::new_v4()?;
        endpoint.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let file = dir.join("dead-cluster.yaml");
        let text = format!(
            "# This config is valid, but nothing listens at the endpoint.\n\
             kind: Cluster\nname: checkout\nendpoints: [\"{}\"]\n---\n\
             kind: VirtualHost\nname: shop\nlisteners: [web]\ndomains: [\"*\"]\n\
             routes:\n  - to: checkout\n",
            endpoint.local_addr()?
        );
        std::fs::write(&file, text)?;
        Ok(Self {
            file,
            _endpoint: endpoint,
        })
    }

    pub(crate) fn file(&self) -> &Path {
        &self.file
    }
}
