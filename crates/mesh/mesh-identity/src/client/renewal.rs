//! Renews a certificate with the identity's pinned key.

use std::sync::Arc;
use std::time::Duration;

use control_api::identity::{RenewRequest, RenewResponse};
use model::HostPort;
use tls::Anchor;
use tonic::{Response, Status};

use super::error::{Error, Failure};
use super::servers::{AttemptError, Servers, Timeouts, classify, invalid, require_server};
use crate::certificate::Certificate;
use crate::credentials::Credentials;
use crate::key::{Fingerprint, Proof};
use crate::trust::Trust;

const HEDGE_AFTER: Duration = Duration::from_millis(300);

/// A new certificate, to be passed to [`Credentials::accept_renewal`].
#[derive(Debug, Clone)]
pub struct Renewal {
    /// The certificate.
    pub certificate: Certificate,
    /// The server's trust document.
    pub trust: Trust,
    /// The server's clock.
    pub server_time: u64,
    /// The server that responded.
    pub server: HostPort,
}

/// Asks the servers at `addresses`, in this order, for a new certificate.
///
/// # Errors
/// [`Error::Refused`] if the identity was removed. Other errors may be temporary.
pub async fn renew_from(
    addresses: Vec<HostPort>,
    credentials: &Credentials,
    timeout: Duration,
) -> Result<Renewal, Error> {
    let trust = &credentials.trust;
    let servers = Servers::new(
        addresses,
        Anchor::Roots(trust.roots_pem()),
        trust.server_check(),
    )?;
    renew(servers, credentials, timeout).await
}

/// Like [`renew_from`], for a server of a restored mesh, whose `root` the caller has
/// [verified](crate::Restoration::succeeds).
pub async fn renew_from_restored(
    address: HostPort,
    root: Fingerprint,
    credentials: &Credentials,
    timeout: Duration,
) -> Result<Renewal, Error> {
    let servers = Servers::new(
        vec![address],
        Anchor::Fingerprint(root.0),
        Arc::new(require_server),
    )?;
    renew(servers, credentials, timeout).await
}

/// Like [`renew_from`], with a `call` on an open connection to `server`.
pub async fn renew_on<F: Future<Output = Result<Response<RenewResponse>, Status>>>(
    call: impl FnOnce(RenewRequest) -> F,
    server: HostPort,
    credentials: &Credentials,
    timeout: Duration,
) -> Result<Renewal, Error> {
    let response = tokio::time::timeout(timeout, call(request(credentials))).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
    match response.and_then(|it| decode(it.get_ref(), credentials)) {
        Ok((certificate, trust, server_time)) => Ok(Renewal {
            certificate,
            trust,
            server_time,
            server,
        }),
        Err(status) => Err(match classify(&status) {
            AttemptError::Refused(message) => Error::Refused(message),
            AttemptError::Foreign => Error::Foreign(server),
            AttemptError::Failed(kind, reason) => Error::Unreachable(vec![Failure {
                server,
                reason,
                kind,
            }]),
        }),
    }
}

fn request(credentials: &Credentials) -> RenewRequest {
    let id = credentials.profile.id;
    RenewRequest {
        identity_id: id.to_string(),
        signature: credentials.key.sign(Proof::Renew(id)).into(),
    }
}

async fn renew(
    servers: Servers,
    credentials: &Credentials,
    timeout: Duration,
) -> Result<Renewal, Error> {
    let request = request(credentials);
    let timeouts = Timeouts {
        total: timeout,
        hedge_after: HEDGE_AFTER,
    };
    let current = Arc::new(credentials.clone());
    let reply = servers.call(timeouts, move |mut client| {
        let (request, current) = (request.clone(), Arc::clone(&current));
        async move { decode(client.renew(request).await?.get_ref(), &current) }
    });
    let reply = reply.await?;
    let (certificate, trust, server_time) = reply.value;
    Ok(Renewal {
        certificate,
        trust,
        server_time,
        server: reply.server,
    })
}

fn decode(
    response: &RenewResponse,
    current: &Credentials,
) -> Result<(Certificate, Trust, u64), Status> {
    let certificate: Certificate = response.certificate.parse().map_err(invalid)?;
    let trust = Trust::from_json(&response.trust).map_err(invalid)?;
    // A server that lags may sign with a dropped root, and the next one may not.
    let accepted = current
        .clone()
        .accept_renewal(certificate.clone(), trust.clone());
    accepted.map_err(invalid)?;
    Ok((certificate, trust, response.server_time))
}
