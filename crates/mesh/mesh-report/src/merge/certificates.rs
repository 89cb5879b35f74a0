//! Merges the certificates that the nodes present.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use crate::report::{CertificateUse, Report};
use crate::view::{CertificateRow, Health};

/// One row for each certificate. A file whose expiry differs between nodes has a row for each
/// expiry, so a node that missed a renewal stands out.
pub fn certificates(reports: &BTreeMap<NodeName, Report>, now_ms: u64) -> Vec<CertificateRow> {
    let mut uses: BTreeMap<_, (&CertificateUse, BTreeSet<String>)> = BTreeMap::new();
    for (node, report) in reports {
        for used in &report.certificates {
            let key = (&used.kind, &used.name, used.not_after);
            let (_, users) = uses.entry(key).or_insert_with(|| (used, BTreeSet::new()));
            users.extend(used.resource.clone());
            // A Secret and the CA are the same on every node.
            if !matches!(used.kind.as_str(), "secret" | "ca") {
                users.insert(format!("node {node}"));
            }
        }
    }
    let row = |(used, users): (&CertificateUse, BTreeSet<String>)| {
        let (state, health) = match now_ms / 1000 {
            _ if used.not_after == 0 => ("failing", Health::Failing),
            now if now > used.not_after => ("expired", Health::Failing),
            now if now > used.warn_after => ("expiring", Health::Degraded),
            _ => ("valid", Health::Healthy),
        };
        CertificateRow {
            kind: used.kind.clone(),
            name: used.name.clone(),
            issuer: used.issuer.clone(),
            state: state.to_owned(),
            health,
            used_by: users.into_iter().collect(),
            not_after_ms: (used.not_after > 0).then(|| used.not_after.saturating_mul(1000)),
            last_error: used.last_error.clone(),
            ..CertificateRow::default()
        }
    };
    uses.into_values().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_an_older_file_gets_its_own_row() {
        let reports = [("n1", 900), ("n2", 90), ("n3", 900), ("n4", 105)];
        let reports = reports.map(|(node, not_after)| {
            let used = CertificateUse {
                kind: "file".to_owned(),
                name: "/etc/shop.pem".to_owned(),
                warn_after: not_after - 10,
                not_after,
                ..CertificateUse::default()
            };
            let report = Report {
                certificates: vec![used],
                ..Report::default()
            };
            (node.parse().unwrap(), report)
        });
        let rows = certificates(&reports.into(), 100_000).into_iter();
        let rows = rows.map(|row| format!("{} {}", row.state, row.used_by.join(", ")));
        let expected = [
            "expired node n2",
            "expiring node n4",
            "valid node n1, node n3",
        ];
        assert_eq!(Vec::from_iter(rows), expected);
    }
}
