//! Waits for the evidence that the site serves: open listeners and loaded certificates.

use std::path::Path;
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::certificate::certificates_client::CertificatesClient;
use control_api::certificate::{Certificate, ListRequest, State};
use control_api::v1::{ListenerState, NodeStatus};
use node_base::state::saved_certificates;
use proxy_config::{Kind, Resource};

use super::site::Site;

const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Checks that the node runs `resources`, which were committed at `revision`.
pub(super) async fn check_applied(
    session: &Session,
    resources: &[Resource],
    revision: u64,
) -> Result<(), CommandError> {
    let status = session.status().await?;
    let node = status.nodes.iter().find(|it| it.name == status.answered_by);
    let problem = match node.filter(|it| it.config_revision >= revision) {
        Some(node) => resources.iter().find_map(|it| problem_of(it, node)),
        None => Some("the node has not applied the site; try `skein config unpin`".to_owned()),
    };
    match problem {
        Some(problem) => Err(CommandError::new(ErrorKind::NotApplied, problem)),
        None => Ok(()),
    }
}

/// Prints each URL once its certificate is there. The node logs a failed order, and retries it.
pub(super) async fn announce(
    session: &Session,
    site: &Site,
    data_dir: &Path,
    output: &mut Output<'_>,
) {
    if site.domains().is_empty() {
        // The site runs even if standard output is closed.
        let _ = output.raw(site.announcement(None).as_bytes());
        return;
    }
    let (mut pending, mut is_first) = (site.domains().to_vec(), true);
    while !pending.is_empty() {
        let loaded = loaded_certificates(session, data_dir)
            .await
            .unwrap_or_default();
        pending.retain(|domain| {
            let is_loaded = loaded.iter().any(|it| it.host == *domain);
            if is_loaded {
                let _ = output.raw(site.announcement(Some(domain.as_str())).as_bytes());
            } else if is_first {
                output.note(&format!("obtaining a certificate for {domain}"));
            }
            !is_loaded
        });
        is_first = false;
        tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
    }
}

fn problem_of(resource: &Resource, node: &NodeStatus) -> Option<String> {
    let name = resource.metadata.name.to_string();
    let label = resource.id().to_string();
    if let Some(refusal) = node.refused.iter().find(|it| it.resource == label) {
        return Some(format!("{label}: {}", refusal.fault));
    }
    if resource.kind() != Kind::Listener {
        return None;
    }
    let sockets = || node.listeners.iter().filter(|it| it.name == name);
    if let Some(failed) = sockets().find(|it| !it.fault.is_empty()) {
        return Some(format!("{label}: {}", failed.fault));
    }
    let is_open = sockets().any(|it| it.state() == ListenerState::Listening);
    (!is_open).then(|| format!("{label} has not opened"))
}

/// The valid certificates that the proxy has. The node saves each one after it has loaded it.
async fn loaded_certificates(
    session: &Session,
    data_dir: &Path,
) -> Result<Vec<Certificate>, CommandError> {
    session.refresh_credentials().await?;
    let call = |channel| async move { CertificatesClient::new(channel).list(ListRequest {}).await };
    let mut certificates = session.store().read(call).await?.into_inner().certificates;
    let saved = saved_certificates::load(data_dir).unwrap_or_default();
    certificates.retain(|it| {
        let id = format!("/{}/{}", it.issuer, it.host);
        matches!(it.state(), State::Valid | State::Renewing | State::Failing)
            && saved.keys().any(|key| key.ends_with(&id))
    });
    Ok(certificates)
}
