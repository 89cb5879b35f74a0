//! One order for one host (RFC 8555, 7.4).
//!
//! Each step does nothing if the order is already past it, so a resumed order takes the same steps
//! as a new one.

use std::time::{Duration, Instant};

use instant_acme::{AuthorizationStatus, ChallengeStatus, KeyAuthorization, OrderStatus};
use model::ChallengeType;

use crate::certificate::{Certificate, CertificateKey};
use crate::challenge::Challenge;
use crate::error::{Error, ErrorKind, describe, problem_type};
use crate::retry::Retry;
use crate::transport::Transport;

/// How long the CA may retry a challenge that has an error (RFC 8555, 8.2).
const CHALLENGE_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const NO_REASON: &str = "no reason given";

/// An order at the CA.
pub struct Order {
    inner: instant_acme::Order,
    host: String,
    transport: Transport,
}

/// How the CA validates a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// It connects to a node.
    Served(ChallengeType),
    /// It looks up a TXT record.
    Dns,
}

impl Method {
    const ALL: [Self; 3] = [
        Self::Served(ChallengeType::Http01),
        Self::Served(ChallengeType::TlsAlpn01),
        Self::Dns,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::Served(kind) => kind.as_str(),
            Self::Dns => "dns-01",
        }
    }
}

/// Why a challenge has not been validated.
struct ChallengeError {
    error: Error,
    /// The CA is still trying.
    is_retried: bool,
}

impl Order {
    pub(crate) fn new(inner: instant_acme::Order, host: &str, transport: Transport) -> Self {
        Self {
            inner,
            host: host.to_owned(),
            transport,
        }
    }

    /// The status in the CA's last response.
    pub fn status(&mut self) -> OrderStatus {
        self.inner.state().status
    }

    /// The URL by which the order can be resumed.
    pub fn url(&self) -> &str {
        self.inner.url()
    }

    /// The challenge to respond to: the one that the CA is already validating, or else the first of
    /// `types` that it offers. `None` if the host needs no validation.
    ///
    /// # Errors
    /// The CA is unavailable, or offers none of `types`.
    pub async fn challenge(&mut self, types: &[ChallengeType]) -> Result<Option<Challenge>, Error> {
        let methods: Vec<_> = types.iter().copied().map(Method::Served).collect();
        let Some((Method::Served(kind), token, response)) = self.choose(&methods).await? else {
            return Ok(None);
        };
        Challenge::new(kind, &token, response.as_str()).map(Some)
    }

    /// The value of the TXT record for DNS-01, in base64url. `None` if the host needs no validation.
    ///
    /// # Errors
    /// The CA is unavailable, or does not offer DNS-01.
    pub async fn dns_challenge(&mut self) -> Result<Option<String>, Error> {
        let chosen = self.choose(&[Method::Dns]).await?;
        Ok(chosen.map(|(_, _, response)| response.dns_value()))
    }

    /// One of `types`, with its token and response.
    async fn choose(
        &mut self,
        types: &[Method],
    ) -> Result<Option<(Method, String, KeyAuthorization)>, Error> {
        if self.status() != OrderStatus::Pending {
            return Ok(None);
        }
        self.load_authorization().await?;
        let mut authorizations = self.inner.authorizations();
        let Some(authorization) = authorizations.next().await else {
            return Ok(None);
        };
        let mut authorization = authorization.map_err(Error::from_library)?;
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(None);
        }
        let offered = types.iter().filter_map(|&kind| {
            let mut challenges = authorization.challenges.iter();
            let challenge = challenges.find(|it| it.r#type == library_type(kind))?;
            Some((kind, challenge.status))
        });
        let chosen = offered.min_by_key(|(_, status)| *status == ChallengeStatus::Pending);
        if let Some((kind, _)) = chosen
            && let Some(handle) = authorization.challenge(library_type(kind))
        {
            let response = handle.key_authorization();
            return Ok(Some((kind, handle.token.clone(), response)));
        }
        let names: Vec<_> = types.iter().map(|kind| kind.as_str()).collect();
        let text = format!("the CA offers none of the challenges {}", names.join(", "));
        Err(Error::new(ErrorKind::Rejected, text))
    }

    /// Asks the CA to validate the challenge of the type `kind`, if there is one, and waits for the
    /// result. Every node that the CA might reach must have the challenge.
    ///
    /// # Errors
    /// The CA is unavailable or too slow, or the validation failed.
    pub async fn validate(&mut self, kind: Option<Method>) -> Result<(), Error> {
        let mut retry = Retry::request();
        while let Some(kind) = kind
            && let Err(error) = self.announce(kind).await
        {
            retry.after(error).await?;
        }
        let (mut polling, mut interval, mut first_error) = (Retry::polling(), Duration::ZERO, None);
        while self.status() == OrderStatus::Pending {
            if !polling.wait(interval).await {
                let name = kind.map_or("pending", |kind| kind.as_str());
                return Err(timeout(&format!("validate the {name} challenge")));
            }
            interval = self.refresh().await?;
            // After a failed challenge, step-ca leaves the order pending.
            if self.status() == OrderStatus::Pending
                && let Some(failed) = self.challenge_error(kind).await?
            {
                let since = *first_error.get_or_insert_with(Instant::now);
                if !failed.is_retried || since.elapsed() > CHALLENGE_RETRY_TIMEOUT {
                    self.abandon().await;
                    return Err(failed.error);
                }
            }
        }
        if self.status() != OrderStatus::Invalid {
            return Ok(());
        }
        let failed = self.challenge_error(kind).await.ok().flatten();
        Err(failed.map_or_else(|| self.order_error(), |failed| failed.error))
    }

    /// Requests a certificate for `key`, and downloads it.
    ///
    /// # Errors
    /// The CA is unavailable or refuses, or the certificate is unusable at `now`.
    pub async fn finish(&mut self, key: &CertificateKey, now: u64) -> Result<Certificate, Error> {
        let (request, mut retry) = (key.signing_request(&self.host)?, Retry::request());
        while self.status() == OrderStatus::Ready
            && let Err(error) = self.inner.finalize_csr(&request).await
        {
            retry.after(error).await?;
            // Perhaps only the response was lost.
            self.refresh().await?;
        }
        let (mut polling, mut interval) = (Retry::polling(), Duration::ZERO);
        while self.status() != OrderStatus::Valid || self.inner.state().certificate.is_none() {
            if self.status() == OrderStatus::Invalid {
                return Err(self.order_error());
            }
            if !polling.wait(interval).await {
                return Err(timeout("issue the certificate"));
            }
            interval = self.refresh().await?;
        }
        let mut retry = Retry::request();
        loop {
            match self.inner.certificate().await {
                Ok(chain) => {
                    return Certificate::verify(&chain.unwrap_or_default(), &self.host, key, now);
                }
                Err(error) => retry.after(error).await?,
            }
        }
    }

    /// Deactivates a pending authorization (RFC 8555, 7.5.2). The CA would otherwise reuse it for
    /// the next order, and count it against a limit.
    pub async fn abandon(&mut self) {
        let mut authorizations = self.inner.authorizations();
        if let Some(Ok(mut authorization)) = authorizations.next().await
            && authorization.status == AuthorizationStatus::Pending
            && let Err(error) = authorization.deactivate().await
        {
            let error = Error::from_library(error);
            tracing::debug!(%error, "failed to deactivate an ACME authorization");
        }
    }

    /// Reports to the CA that a challenge is ready.
    async fn announce(&mut self, kind: Method) -> Result<(), instant_acme::Error> {
        let mut authorizations = self.inner.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else {
            return Ok(());
        };
        let handle = authorization.challenge(library_type(kind));
        let Some(mut handle) = handle.filter(|it| it.status == ChallengeStatus::Pending) else {
            return Ok(());
        };
        match handle.set_ready().await {
            // The challenge has an error already. The first poll shows whether that is final.
            Err(instant_acme::Error::Api(problem)) if problem_type(&problem) != "badNonce" => {
                Ok(())
            }
            result => result,
        }
    }

    /// Fetches the order again, and returns how long the CA asks to wait before the next poll.
    async fn refresh(&mut self) -> Result<Duration, Error> {
        let mut retry = Retry::request();
        while let Err(error) = self.inner.refresh().await {
            retry.after(error).await?;
        }
        Ok(self.transport.poll_interval())
    }

    /// Fetches the authorization, which the library keeps until the order is refreshed.
    async fn load_authorization(&mut self) -> Result<(), Error> {
        let mut retry = Retry::request();
        while let Some(Err(error)) = self.inner.authorizations().next().await {
            retry.after(error).await?;
        }
        Ok(())
    }

    /// The error of the challenge of the type `tried`, or of any if that is unknown.
    async fn challenge_error(
        &mut self,
        tried: Option<Method>,
    ) -> Result<Option<ChallengeError>, Error> {
        self.load_authorization().await?;
        let mut authorizations = self.inner.authorizations();
        let Some(Ok(authorization)) = authorizations.next().await else {
            return Ok(None);
        };
        if authorization.status == AuthorizationStatus::Valid {
            return Ok(None);
        }
        let kinds = Method::ALL.into_iter();
        let mut kinds = kinds.filter(|kind| tried.is_none_or(|tried| tried == *kind));
        Ok(kinds.find_map(|kind| {
            let mut challenges = authorization.challenges.iter();
            let challenge = challenges.find(|it| it.r#type == library_type(kind))?;
            // An empty object is not an error.
            let problem = challenge
                .error
                .as_ref()
                .filter(|it| it.r#type.is_some() || it.detail.is_some());
            let cause = match (challenge.status, problem) {
                (ChallengeStatus::Invalid, None) => NO_REASON.to_owned(),
                (ChallengeStatus::Valid, _) | (_, None) => return None,
                (_, Some(problem)) => describe(problem),
            };
            let text = format!("the {} challenge failed: {cause}", kind.as_str());
            Some(ChallengeError {
                error: Error::new(ErrorKind::Validation, text),
                is_retried: challenge.status == ChallengeStatus::Processing,
            })
        }))
    }

    fn order_error(&mut self) -> Error {
        let cause = self.inner.state().error.as_ref();
        let cause = cause.map_or_else(|| NO_REASON.to_owned(), describe);
        Error::new(
            ErrorKind::InvalidOrder,
            format!("the order is invalid: {cause}"),
        )
    }
}

fn timeout(step: &str) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("timed out waiting for the CA to {step}"),
    )
}

fn library_type(kind: Method) -> instant_acme::ChallengeType {
    match kind {
        Method::Dns => instant_acme::ChallengeType::Dns01,
        Method::Served(ChallengeType::Http01) => instant_acme::ChallengeType::Http01,
        Method::Served(ChallengeType::TlsAlpn01) => instant_acme::ChallengeType::TlsAlpn01,
    }
}
