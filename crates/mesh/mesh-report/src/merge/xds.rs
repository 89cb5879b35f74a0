//! Merges what the servers report about their xDS clients.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use crate::report::Report;
use crate::view::{Origin, Xds, XdsClient, XdsClientRow, XdsClientState, XdsServer};

/// Merges the reports, and lists at most `limit` clients.
pub fn xds(origin: Origin, reports: &BTreeMap<NodeName, Report>, limit: usize) -> Xds {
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
            config_revision: xds.config_revision.unwrap_or(served),
            clients: xds.connected,
        });
        clients.extend(xds.clients.iter().map(|client| XdsClientRow {
            node: node.to_string(),
            state: state(client, served),
            client: client.clone(),
        }));
        unsupported.extend(&xds.unsupported);
        connected = connected.saturating_add(xds.connected);
    }
    clients.sort_by(|a, b| (a.state, &a.client.id).cmp(&(b.state, &b.client.id)));
    clients.truncate(limit);
    let mut unsupported = Vec::from_iter(unsupported.into_iter().cloned());
    unsupported.sort_by_key(|it| !it.refuses);
    Xds {
        origin,
        servers,
        omitted: connected.saturating_sub(clients.len()),
        clients,
        unsupported,
    }
}

fn state(client: &XdsClient, served: u64) -> XdsClientState {
    if !client.nacks.is_empty() {
        XdsClientState::Nack
    } else if client.config_revision >= Some(served) {
        XdsClientState::Synced
    } else {
        XdsClientState::Pending
    }
}

#[cfg(test)]
mod tests {
    use model::ConfigRevision;

    use super::*;
    use crate::report::XdsReport;
    use crate::view::{XdsNack, XdsUnsupported};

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
        let view = xds(Origin::default(), &reports.into(), 3);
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
