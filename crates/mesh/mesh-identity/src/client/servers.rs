//! Makes one call on whichever server completes it first.

use std::io;
use std::time::Duration;

use control_api::identity::enrollment_client::EnrollmentClient;
use model::HostPort;
use tls::{Anchor, Dialer, PeerCertificate, ServerCheck, ServerRejection};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::error::{Error, Failure, FailureKind, NO_QUORUM_REFUSAL, REFUSAL_KEY};
use crate::id::{Role, SpiffeId};

/// The servers to try, in order of preference.
#[derive(Debug)]
pub(super) struct Servers {
    addresses: Vec<HostPort>,
    dialer: Dialer,
}

/// The time limits of one call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    pub(super) total: Duration,
    /// How long a server may stay silent before the next is tried beside it.
    pub(super) hedge_after: Duration,
}

/// A successful call.
pub(super) struct Reply<T> {
    pub(super) server: HostPort,
    pub(super) value: T,
}

pub(super) enum AttemptError {
    Refused(String),
    Foreign,
    Failed(FailureKind, String),
}

impl Servers {
    pub(super) fn new(
        addresses: Vec<HostPort>,
        anchor: Anchor,
        check: ServerCheck,
    ) -> Result<Self, Error> {
        let dialer = Dialer::enrollment(anchor, check);
        let dialer = dialer.map_err(|error| Error::InvalidRoots(error.to_string()))?;
        Ok(Self { addresses, dialer })
    }

    /// Makes later calls start with `server`.
    pub(super) fn prefer(&mut self, server: &HostPort) {
        self.addresses.sort_by_key(|address| address != server);
    }

    /// Tries each server once. `call` must be idempotent, because attempts may overlap.
    pub(super) async fn call<T, F>(
        &self,
        timeouts: Timeouts,
        call: impl Fn(EnrollmentClient<Channel>) -> F + Clone + Send + 'static,
    ) -> Result<Reply<T>, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send,
    {
        let deadline = Instant::now() + timeouts.total;
        let mut untried = self.addresses.iter().cloned();
        let mut attempts = JoinSet::new();
        let (mut failures, mut foreign) = (Vec::new(), None);
        loop {
            if let Some(server) = untried.next() {
                let (dialer, call) = (self.dialer.clone(), call.clone());
                attempts.spawn(async move {
                    let result = timeout_at(deadline, attempt(server.clone(), dialer, call)).await;
                    let timed_out = |_| {
                        Err(AttemptError::Failed(
                            FailureKind::Silent,
                            "timed out".to_owned(),
                        ))
                    };
                    (server, result.unwrap_or_else(timed_out))
                });
            }
            let (server, result) = match timeout(timeouts.hedge_after, attempts.join_next()).await {
                Ok(Some(Ok(finished))) => finished,
                Ok(None) => break,
                Ok(Some(Err(_))) | Err(_) => continue,
            };
            match result {
                Ok(value) => return Ok(Reply { server, value }),
                Err(AttemptError::Refused(message)) => return Err(Error::Refused(message)),
                Err(AttemptError::Foreign) => foreign = Some(server),
                Err(AttemptError::Failed(kind, reason)) => failures.push(Failure {
                    server,
                    reason,
                    kind,
                }),
            }
        }
        match foreign {
            Some(server) if failures.is_empty() => Err(Error::Foreign(server)),
            // Another mesh may have taken over the address of just one server.
            _ => {
                let reason = "it belongs to another mesh".to_owned();
                let kind = FailureKind::Other;
                failures.extend(foreign.map(|server| Failure {
                    server,
                    reason,
                    kind,
                }));
                Err(Error::Unreachable(failures))
            }
        }
    }
}

async fn attempt<T, F>(
    server: HostPort,
    dialer: Dialer,
    call: impl Fn(EnrollmentClient<Channel>) -> F,
) -> Result<T, AttemptError>
where
    F: Future<Output = Result<T, Status>>,
{
    let channel = open(&server, dialer).await?;
    let response = call(EnrollmentClient::new(channel));
    response.await.map_err(|status| classify(&status))
}

pub(super) fn classify(status: &Status) -> AttemptError {
    let refusal = status.metadata().get(REFUSAL_KEY);
    let kind = match refusal {
        Some(reason) if reason == NO_QUORUM_REFUSAL => FailureKind::NoQuorum,
        _ => FailureKind::Other,
    };
    match status.code() {
        _ if std::error::Error::source(status).is_some() => transport_error(status),
        Code::PermissionDenied
        | Code::Unauthenticated
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::InvalidArgument => AttemptError::Refused(message(status)),
        code if status.message().is_empty() => {
            AttemptError::Failed(kind, code.description().to_owned())
        }
        _ => AttemptError::Failed(kind, message(status)),
    }
}

fn message(status: &Status) -> String {
    status.message().trim_start_matches("skein: ").to_owned()
}

async fn open(server: &HostPort, dialer: Dialer) -> Result<Channel, AttemptError> {
    let endpoint = Endpoint::from_shared(format!("https://{server}"));
    let endpoint = endpoint.map_err(|error| transport_error(&error))?;
    let channel = endpoint.connect_with_connector(dialer).await;
    channel.map_err(|error| transport_error(&error))
}

/// Reports the innermost cause, such as "connection refused".
fn transport_error(mut error: &(dyn std::error::Error + 'static)) -> AttemptError {
    if ServerRejection::find(error) == Some(&ServerRejection::Untrusted) {
        return AttemptError::Foreign;
    }
    while let Some(source) = error.source() {
        error = source;
    }
    let kind = match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => FailureKind::Closed,
        Some(
            io::ErrorKind::TimedOut
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable,
        ) => FailureKind::Silent,
        _ => FailureKind::Other,
    };
    AttemptError::Failed(kind, error.to_string())
}

/// The error of a response that cannot be used, after which another server is tried.
pub(super) fn invalid(problem: impl std::fmt::Display) -> Status {
    Status::internal(format!("invalid response: {problem}"))
}

/// The check of a client that has no list of the servers.
pub(super) fn require_server(peer: &PeerCertificate) -> Result<(), String> {
    match peer.uri.parse::<SpiffeId>() {
        Ok(id) if id.role == Role::Server => Ok(()),
        _ => Err("it is not a server".to_owned()),
    }
}
