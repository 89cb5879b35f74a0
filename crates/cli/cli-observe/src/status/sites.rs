//! The part of `skein status` about the loss of each site.

use std::io::{self, Write};
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::client::views::ViewQuery;
use control_api::v1;
use mesh_report::sites::{self, SiteLoss, SiteNode};
use mesh_report::view::{Instances, ViewName};
use tokio::time::timeout;

/// How long the status waits for the list of instances.
const INSTANCES_TIMEOUT: Duration = Duration::from_secs(3);

/// Empty unless the mesh has several zones and the `voters` are known.
pub(super) async fn examine(
    session: &Session,
    status: &v1::StatusResponse,
    voters: &[u64],
) -> Vec<SiteLoss> {
    let nodes = Vec::from_iter(status.nodes.iter().map(|node| {
        SiteNode {
            name: &node.name,
            zone: &node.zone,
            is_healthy_voter: status.has_quorum
                && voters.contains(&node.id)
                && control_api::is_working_voter(node),
            is_reachable: (node.warnings.iter())
                .all(|it| it.about != sites::INBOUND && it.about != sites::SERVICE_PORT),
        }
    }));
    if voters.is_empty() || sites::losses(&nodes, voters.len(), None).is_empty() {
        return Vec::new();
    }
    let query = ViewQuery::new(ViewName::Instances);
    let view = timeout(
        INSTANCES_TIMEOUT,
        Box::pin(query.send::<Instances>(session)),
    )
    .await;
    let view = view.ok().and_then(Result::ok).filter(|it| it.omitted == 0);
    sites::losses(
        &nodes,
        voters.len(),
        view.as_ref().map(|it| &it.services[..]),
    )
}

pub(super) fn write(losses: &[SiteLoss], out: &mut dyn Write) -> io::Result<()> {
    for problem in losses.iter().filter_map(SiteLoss::problem) {
        writeln!(out, "warning: {problem}")?;
    }
    sites::summary(losses).map_or(Ok(()), |line| writeln!(out, "{line}"))
}
