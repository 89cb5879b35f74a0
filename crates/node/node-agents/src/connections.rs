//! The streams that an agent keeps open to every server: its reports and the relay.

use std::sync::Arc;

use mesh_link::{Connection, ServerLink};
use node_mesh::reports::{self, LocalReports};
use tonic::Status;

use crate::cells;

/// The users of each connection.
#[derive(Clone)]
pub struct Streams {
    pub reports: LocalReports,
    pub relay: Arc<cells::client::Client>,
}

/// Never returns.
pub async fn run(link: ServerLink, streams: Streams) {
    link.attach_to_each(move |connection| serve(connection, streams.clone()))
        .await;
}

/// Returns when either stream ends.
async fn serve(connection: Connection, streams: Streams) -> Result<(), Status> {
    let (server, session) = (connection.server.to_string(), connection.session);
    tokio::select! {
        ended = reports::attach(session.clone(), &streams.reports) => ended,
        ended = streams.relay.exchange(&server, session) => ended,
    }
}
