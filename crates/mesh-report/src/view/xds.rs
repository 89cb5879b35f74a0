//! The `xds` view. Parameter: `limit`, the maximum number of clients.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::report::{Report, XdsAuthentication, XdsClient, XdsUnsupported};
use crate::view::common::Origin;

/// The xDS ports of the mesh, and their clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Xds {
    /// Where the view comes from.
    pub origin: Origin,
    /// The servers with an xDS port, ordered by name.
    pub servers: Vec<XdsServer>,
    /// Those with a NACK first, then those that are behind, then by id.
    pub clients: Vec<XdsClientRow>,
    /// The number of connected clients that are not listed.
    pub omitted: usize,
    /// What the config of the connected clients lacks; refused traffic first.
    pub unsupported: Vec<XdsUnsupported>,
}

/// A server's xDS port.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct XdsServer {
    /// The server's name.
    pub node: String,
    /// The port's advertised address.
    pub address: String,
    /// What clients must present.
    pub authentication: XdsAuthentication,
    /// The config revision that it serves.
    pub config_revision: u64,
    /// The number of connected clients.
    pub clients: usize,
}

/// A connected client.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct XdsClientRow {
    /// The server that it is connected to.
    pub node: String,
    /// How it relates to that server's config.
    pub state: XdsClientState,
    /// What the server reports.
    #[serde(flatten)]
    pub client: XdsClient,
}

/// Whether a client runs its server's config. The worst comes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum XdsClientState {
    /// It has rejected an update.
    Nack,
    /// It has yet to acknowledge an update.
    #[default]
    Pending,
    /// It has acknowledged everything.
    Synced,
}

impl Xds {
    /// Merges the reports, and lists at most `limit` clients.
    pub fn merge(origin: Origin, reports: &BTreeMap<NodeName, Report>, limit: usize) -> Self {
        let (mut servers, mut clients) = (Vec::new(), Vec::new());
        let (mut unsupported, mut connected) = (BTreeSet::new(), 0_usize);
        for (node, report) in reports {
            let Some(xds) = &report.xds else {
                continue;
            };
            let served = report.config_revision.0;
            servers.push(XdsServer {
                node: node.to_string(),
                address: xds.address.clone(),
                authentication: xds.authentication,
                config_revision: served,
                clients: xds.connected,
            });
            clients.extend(xds.clients.iter().map(|client| XdsClientRow {
                node: node.to_string(),
                state: XdsClientState::of(client, served),
                client: client.clone(),
            }));
            unsupported.extend(&xds.unsupported);
            connected = connected.saturating_add(xds.connected);
        }
        clients.sort_by(|a, b| (a.state, &a.client.id).cmp(&(b.state, &b.client.id)));
        clients.truncate(limit);
        let mut unsupported = Vec::from_iter(unsupported.into_iter().cloned());
        unsupported.sort_by_key(|it| !it.refuses);
        Self {
            origin,
            servers,
            omitted: connected.saturating_sub(clients.len()),
            clients,
            unsupported,
        }
    }

    /// One line for each NACK, and for each setting that makes clients refuse traffic.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let nacks = self.clients.iter().flat_map(|row| row.client.problems());
        let refusing = self.unsupported.iter().filter(|it| it.refuses);
        nacks.chain(refusing.map(XdsUnsupported::problem))
    }
}

impl XdsClientState {
    fn of(client: &XdsClient, served: u64) -> Self {
        if !client.nacks.is_empty() {
            Self::Nack
        } else if client.config_revision >= Some(served) {
            Self::Synced
        } else {
            Self::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use model::ConfigRevision;

    use super::*;
    use crate::report::{XdsNack, XdsReport};

    #[test]
    fn lists_the_worst_clients_and_counts_the_rest() {
        let client = |id: &str, config_revision, nacks| XdsClient {
            id: id.to_owned(),
            config_revision,
            nacks: vec![XdsNack::default(); nacks],
            ..XdsClient::default()
        };
        let report = |clients: Vec<XdsClient>| Report {
            config_revision: ConfigRevision(7),
            xds: Some(XdsReport {
                connected: clients.len(),
                clients,
                unsupported: vec![XdsUnsupported::default()],
                ..XdsReport::default()
            }),
            ..Report::default()
        };
        let first = report(vec![client("a", Some(7), 0), client("b", Some(6), 0)]);
        let second = report(vec![client("c", Some(6), 1), client("d", Some(7), 0)]);
        let reports = [("n1", first), ("n2", second), ("n3", Report::default())];
        let reports = reports.map(|(name, report)| (name.parse().unwrap(), report));
        let view = Xds::merge(Origin::default(), &reports.into(), 3);
        let rows = Vec::from_iter(view.clients.iter().map(|it| (&*it.client.id, it.state)));
        let expected = [
            ("c", XdsClientState::Nack),
            ("b", XdsClientState::Pending),
            ("a", XdsClientState::Synced),
        ];
        assert_eq!(rows, expected);
        assert_eq!((view.servers.len(), view.omitted), (2, 1));
        assert_eq!(view.unsupported.len(), 1);
    }
}
