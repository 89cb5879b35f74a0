//! `skein peers`: every node known to gossip. `skein members` shows the Raft members.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::SystemTime;

use cli_base::client::quorum;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use control_api::v1;
use model::{MeshId, NodeId};
use serde::Serialize;

use crate::status::Addresses;

/// List the nodes known to gossip
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein peers")]
pub struct Peers {}

impl MeshCommand for Peers {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let peers = session.peers().await?;
        quorum::note_loss(session, output).await;
        output.show(&PeersReport::new(
            peers,
            age::unix_seconds(SystemTime::now()),
        ))
    }
}

/// The result of `peers`.
#[derive(Debug, Serialize)]
struct PeersReport {
    reported_by: String,
    peers: Vec<Peer>,
    #[serde(skip)]
    now: u64,
}

#[derive(Debug, Serialize)]
struct Peer {
    name: String,
    id: NodeId,
    mesh_id: Option<MeshId>,
    foreign: bool,
    liveness: &'static str,
    since_unix: Option<u64>,
    addresses: Addresses,
    version: String,
    zone: String,
    labels: BTreeMap<String, String>,
    roles: Vec<String>,
    config_revision: u64,
    load_percent: u32,
}

fn liveness_label(liveness: v1::Liveness) -> &'static str {
    match liveness {
        v1::Liveness::Alive => "ALIVE",
        v1::Liveness::Down => "DOWN",
        v1::Liveness::Left => "LEFT",
        v1::Liveness::Unspecified => "UNKNOWN",
    }
}

impl From<v1::Peer> for Peer {
    fn from(peer: v1::Peer) -> Self {
        Self {
            liveness: liveness_label(peer.liveness()),
            name: peer.name,
            id: NodeId(peer.id),
            mesh_id: (peer.mesh_id != 0).then_some(MeshId(peer.mesh_id)),
            foreign: peer.foreign,
            since_unix: (peer.since != 0).then_some(peer.since),
            addresses: peer.addresses.into(),
            version: peer.version,
            zone: peer.zone,
            labels: peer.labels,
            roles: peer.roles,
            config_revision: peer.config_revision,
            load_percent: peer.load_percent,
        }
    }
}

impl PeersReport {
    fn new(response: v1::PeersResponse, now: u64) -> Self {
        let peers = response.peers.into_iter().map(Peer::from).collect();
        Self {
            reported_by: response.answered_by,
            peers,
            now,
        }
    }
}

impl StyledReport for PeersReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        out.wrap_lines();
        let mut table = Table::new(&[
            "PEER", "ID", "LIVENESS", "SINCE", "GOSSIP", "VERSION", "ZONE", "ROLES", "CONFIG",
            "LOAD",
        ]);
        for peer in &self.peers {
            table.row([
                peer.name.clone(),
                peer.id.to_string(),
                peer.liveness.to_owned(),
                age::since(peer.since_unix, self.now),
                peer.addresses.gossip.clone(),
                peer.version.clone(),
                peer.zone.clone(),
                peer.roles.join(","),
                peer.config_revision.to_string(),
                format!("{}%", peer.load_percent),
            ]);
        }
        table.write(out)?;
        for peer in self.peers.iter().filter(|peer| peer.foreign) {
            let mesh = peer
                .mesh_id
                .map_or_else(|| "another mesh".to_owned(), |id| format!("mesh {id}"));
            writeln!(
                out,
                "{}: belongs to {mesh} and is excluded; fix its --join addresses",
                peer.name
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    fn response() -> v1::PeersResponse {
        let peer = v1::Peer {
            name: "n1".into(),
            id: 1,
            mesh_id: 0xbeef,
            liveness: v1::Liveness::Alive.into(),
            since: 1_000,
            addresses: Some(v1::Addresses {
                gossip: "10.0.0.1:7946".into(),
                ..Default::default()
            }),
            version: "0.1.0".into(),
            zone: "west".into(),
            roles: vec!["store".into(), "proxy".into()],
            config_revision: 12,
            load_percent: 37,
            ..Default::default()
        };
        let foreign = v1::Peer {
            name: "x".into(),
            id: 2,
            mesh_id: 0xdead,
            liveness: v1::Liveness::Left.into(),
            foreign: true,
            ..Default::default()
        };
        v1::PeersResponse {
            peers: vec![peer, foreign],
            answered_by: "n1".into(),
        }
    }

    #[test]
    fn the_table_lists_peers_and_flags_foreign_ones() {
        let (text, _) = rendered(&PeersReport::new(response(), 1_061));
        let expected = "\
PEER  ID                LIVENESS  SINCE  GOSSIP         VERSION  ZONE  ROLES        CONFIG  LOAD
n1    0000000000000001  ALIVE     1m     10.0.0.1:7946  0.1.0    west  store,proxy  12      37%
x     0000000000000002  LEFT      -      -              -        -     -            0       0%
x: belongs to mesh 000000000000dead and is excluded; fix its --join addresses
";
        assert_eq!(text, expected);
    }

    #[test]
    fn json_has_every_field() {
        let (_, json) = rendered(&PeersReport::new(response(), 0));
        assert_eq!(
            json["peers"][0],
            json!({
                "name": "n1", "id": "0000000000000001", "mesh_id": "000000000000beef",
                "foreign": false, "liveness": "ALIVE", "since_unix": 1000,
                "addresses": {"client": "", "peer": "", "gossip": "10.0.0.1:7946", "admin": ""},
                "version": "0.1.0", "zone": "west", "labels": {}, "roles": ["store", "proxy"],
                "config_revision": 12, "load_percent": 37,
            })
        );
        assert_eq!(json["reported_by"], "n1");
        assert_eq!(json["peers"][1]["since_unix"], json!(null));
    }
}
