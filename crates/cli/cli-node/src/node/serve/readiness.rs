//! Waits for the evidence that the site serves: open listeners and loaded certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, age};
use control_api::WITHIN_LIMITS_KEY;
use control_api::certificate::certificates_client::CertificatesClient;
use control_api::certificate::{Certificate, ListRequest, RenewRequest, State};
use control_api::v1::{ListenerState, NodeStatus};
use model::Version;
use node_base::state::saved_certificates;
use proxy_config::{Kind, Resource};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::site::Site;

const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Checks that the store accepts this release's fields, which takes a moment after an upgrade.
pub(super) async fn check_upgraded(session: &Session) -> Result<(), CommandError> {
    let status = session.status().await?;
    if status.downgrade || status.cluster_version == Version::CURRENT.to_string() {
        return Ok(());
    }
    Err(CommandError::failed(
        "the store has not been upgraded to this release; see the log",
    ))
}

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

/// Retries each failed certificate, since the user may have fixed the cause. Where the CA's limits
/// forbid that, prints the last error and the time of the next attempt.
pub(super) async fn retry_certificates(
    session: &Session,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    for failed in certificates(session).await?.into_iter().filter(is_delayed) {
        let call = |channel| {
            let mut request = Request::new(RenewRequest {
                host: failed.host.clone(),
            });
            request
                .metadata_mut()
                .insert(WITHIN_LIMITS_KEY, MetadataValue::from_static("true"));
            async move { CertificatesClient::new(channel).renew(request).await }
        };
        session.store().write(call).await?;
    }
    for failed in certificates(session).await?.into_iter().filter(is_delayed) {
        let now = age::unix_seconds(SystemTime::now());
        let (host, delay) = (failed.host, age::since(Some(now), failed.next_attempt));
        output.note(&format!(
            "warning: failed to obtain a certificate for {host}: {}; the next attempt is in \
             {delay}, or run `skein cert renew {host}`",
            failed.last_error
        ));
    }
    Ok(())
}

fn is_delayed(certificate: &Certificate) -> bool {
    !certificate.last_error.is_empty()
        && certificate.next_attempt > age::unix_seconds(SystemTime::now())
}

/// Prints each address that other machines can reach, which a URL with `localhost` does not show.
pub(super) async fn note_open_addresses(
    session: &Session,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let status = session.status().await?;
    let listeners = status.nodes.iter().flat_map(|it| &it.listeners);
    let open = listeners.filter(|it| it.state() == ListenerState::Listening);
    for address in open.filter_map(|it| it.bind.parse::<SocketAddr>().ok()) {
        if !address.ip().is_loopback() {
            output.note(&format!(
                "listening on {address}, which other machines can reach"
            ));
        }
    }
    Ok(())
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
        let all = certificates(session).await.unwrap_or_default();
        let loaded = loaded_certificates(&all, data_dir);
        pending.retain(|domain| {
            let is_loaded = loaded.iter().any(|it| it.host == *domain);
            if is_loaded {
                let _ = output.raw(site.announcement(Some(domain.as_str())).as_bytes());
            } else if is_first && !all.iter().any(|it| it.host == *domain && is_delayed(it)) {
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

async fn certificates(session: &Session) -> Result<Vec<Certificate>, CommandError> {
    session.refresh_credentials().await?;
    let call = |channel| async move { CertificatesClient::new(channel).list(ListRequest {}).await };
    Ok(session.store().read(call).await?.into_inner().certificates)
}

/// The valid certificates that the proxy has. The node saves each one after it has loaded it.
fn loaded_certificates<'a>(all: &'a [Certificate], data_dir: &Path) -> Vec<&'a Certificate> {
    let saved = saved_certificates::load(data_dir).unwrap_or_default();
    let loaded = all.iter().filter(|it| {
        let id = format!("/{}/{}", it.issuer, it.host);
        matches!(it.state(), State::Valid | State::Renewing | State::Failing)
            && saved.keys().any(|key| key.ends_with(&id))
    });
    loaded.collect()
}
