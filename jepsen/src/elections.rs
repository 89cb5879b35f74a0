//! Checks that a cluster without faults keeps its leader, by comparing the Raft term before and
//! after the run.

use anyhow::Context;
use store_api::etcdserverpb::MemberListRequest;

use crate::checker::Anomaly;
use crate::cluster::Cluster;
use crate::verdict::Verdict;

/// The highest term that any node is in.
pub(crate) async fn term(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut highest = 0;
    for index in 0..cluster.nodes.len() {
        let local = MemberListRequest {
            linearizable: false,
        };
        let header = cluster.client(&[index])?.member_list(local).await?.header;
        highest = highest.max(header.context("a response without a header")?.raft_term);
    }
    Ok(highest)
}

/// Compares the terms at the start and at the end of a run.
pub(crate) fn verdict(start: u64, end: anyhow::Result<u64>) -> Verdict {
    let anomaly = match end {
        Ok(end) if end == start => None,
        Ok(end) => Some(Anomaly {
            summary: format!("an election without a fault: the term went from {start} to {end}"),
            evidence: Vec::new(),
        }),
        Err(error) => Some(Anomaly::undecided(&format!(
            "cannot read the term at the end: {error:#}"
        ))),
    };
    Verdict {
        name: "elections",
        anomaly,
        ..Verdict::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_term_is_an_anomaly_and_an_unknown_one_is_undecided() {
        let undecided = |end| verdict(2, end).anomaly.map(|it| it.is_undecided());
        assert_eq!(undecided(Ok(2)), None);
        assert_eq!(undecided(Ok(3)), Some(false));
        assert_eq!(undecided(Err(anyhow::anyhow!("no response"))), Some(true));
    }
}
