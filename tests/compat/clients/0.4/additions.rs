//! The handwritten API that release 0.4 added.

use std::io;

use store_client::{Dialer, Watcher};
use tls::ClientStream;
use tokio::net::TcpStream;

const METADATA_KEY: &str = control_api::ACCEPT_KEY;

fn require_leader(watcher: Watcher) -> Watcher {
    watcher.require_leader()
}

async fn open(dialer: Dialer, stream: TcpStream) -> io::Result<ClientStream> {
    dialer.open(stream, "localhost", "localhost:2379").await
}
