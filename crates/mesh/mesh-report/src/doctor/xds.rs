//! The check of xDS clients. A mesh without an xDS port gets no finding.

use std::collections::BTreeSet;

use super::check::{Check, failure_if};
use super::facts::Facts;
use crate::problem::{Code, resource_subject};
use crate::view::Outcome;

/// A client cannot renew its certificate, so its operator needs time to replace the bootstrap.
const EXPIRY_WARNING_MS: u64 = 30 * 24 * 3600 * 1000;

pub(super) fn check(facts: &Facts) -> Check {
    let xds = &facts.xds;
    if xds.servers.is_empty() {
        return Check::new("xds");
    }
    let mut check = Check::new("xds");
    let mut expiring = BTreeSet::new();
    let warn_before = xds.origin.time_ms.saturating_add(EXPIRY_WARNING_MS);
    for row in &xds.clients {
        let node = facts.nodes.iter().find(|node| node.name == row.node);
        for problem in row.client.problems() {
            let remedy = "fix or roll back the change; the client keeps its previous config";
            check
                .add(Code::XdsRejected, Outcome::Failure, node, problem, remedy)
                .about("mesh");
        }
        if row.client.expires_ms.is_some_and(|at| at < warn_before) {
            expiring.extend(&row.client.identity);
        }
    }
    for (problem, remedy) in xds.warnings() {
        check
            .add(Code::XdsIncomplete, Outcome::Warning, None, problem, remedy)
            .about("mesh");
    }
    for identity in expiring {
        let message = format!("the certificate of xDS identity {identity} expires within 30 days");
        let remedy = "restart its clients with a new file from `skein xds bootstrap`";
        check
            .add(
                Code::CertificateExpiring,
                Outcome::Warning,
                None,
                message,
                remedy,
            )
            .about(identity);
    }
    for setting in &xds.unsupported {
        let remedy = "remove the setting, or keep the resource from these clients with `nodes`";
        let found = check.add(
            Code::XdsIncomplete,
            failure_if(setting.refuses),
            None,
            setting.problem(),
            remedy,
        );
        found.about(resource_subject(&setting.resource));
    }
    let connected = xds.clients.len().saturating_add(xds.omitted);
    check.finish(format!("no NACKs; connected clients: {connected}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::{XdsClient, XdsClientRow, XdsNack, XdsServer, XdsUnsupported};

    #[test]
    fn reports_nacks_expiring_certificates_and_unsupported_settings() {
        let outcomes = |facts: &Facts| {
            Vec::from_iter(check(facts).into_findings().iter().map(|it| it.outcome))
        };
        let mut facts = Facts::default();
        assert_eq!(outcomes(&facts), []);
        facts.xds.servers.push(XdsServer::default());
        facts.xds.clients.push(XdsClientRow {
            client: XdsClient {
                identity: Some("edge".to_owned()),
                expires_ms: Some(EXPIRY_WARNING_MS),
                ..XdsClient::default()
            },
            ..XdsClientRow::default()
        });
        assert_eq!(outcomes(&facts), [Outcome::Ok]);
        facts.xds.origin.time_ms = 1;
        assert_eq!(outcomes(&facts), [Outcome::Warning]);
        facts.xds.clients[0].client.nacks.push(XdsNack::default());
        facts.xds.unsupported.push(XdsUnsupported {
            refuses: true,
            ..XdsUnsupported::default()
        });
        let expected = [Outcome::Failure, Outcome::Failure, Outcome::Warning];
        assert_eq!(outcomes(&facts), expected);
    }
}
