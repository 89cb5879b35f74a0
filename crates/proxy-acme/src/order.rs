//! One order for one host (RFC 8555, 7.4).
//!
//! Each step does nothing if the order is already past it, so a resumed order takes the same steps
//! as a new one.

use std::time::Duration;

use instant_acme::{AuthorizationStatus, ChallengeStatus, OrderStatus, RetryPolicy};
use model::ChallengeType;

use crate::certificate::{Certificate, CertificateKey};
use crate::challenge::Challenge;
use crate::error::{Error, ErrorKind, describe, problem_type};

/// How the order is polled during validation, and again during issuance.
const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(200))
    .backoff(1.4)
    .timeout(Duration::from_secs(120));

/// An order at the CA.
pub struct Order {
    inner: instant_acme::Order,
    host: String,
}

impl Order {
    pub(crate) fn new(inner: instant_acme::Order, host: &str) -> Self {
        let host = host.to_owned();
        Self { inner, host }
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
        if self.status() != OrderStatus::Pending {
            return Ok(None);
        }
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
            return Challenge::new(kind, &handle.token, response.as_str()).map(Some);
        }
        let names: Vec<_> = types.iter().map(|kind| kind.as_str()).collect();
        let text = format!("the CA offers none of the challenges {}", names.join(", "));
        Err(Error::new(ErrorKind::Rejected, text))
    }

    /// Asks the CA to validate a challenge. Every node that the CA might reach must have it.
    ///
    /// # Errors
    /// The CA is unavailable or refuses.
    pub async fn validate(&mut self, challenge: &Challenge) -> Result<(), Error> {
        let mut authorizations = self.inner.authorizations();
        let Some(authorization) = authorizations.next().await else {
            return Ok(());
        };
        let mut authorization = authorization.map_err(Error::from_library)?;
        let handle = authorization.challenge(library_type(challenge.kind));
        let Some(mut handle) = handle.filter(|it| it.status == ChallengeStatus::Pending) else {
            return Ok(());
        };
        match handle.set_ready().await {
            // The validation has failed already. The next step reports it.
            Err(instant_acme::Error::Api(problem)) if problem_type(&problem) != "badNonce" => {
                Ok(())
            }
            result => result.map_err(Error::from_library),
        }
    }

    /// Waits for the validation, requests a certificate for `key`, and downloads it.
    ///
    /// # Errors
    /// The CA is unavailable, the validation failed, or the certificate is unusable at `now`.
    pub async fn finish(&mut self, key: &CertificateKey, now: u64) -> Result<Certificate, Error> {
        match self.download(&key.signing_request(&self.host)?).await {
            Ok(chain) => Certificate::verify(&chain, &self.host, key, now),
            Err(_) if self.status() == OrderStatus::Invalid => Err(self.failure().await),
            Err(error) => Err(Error::from_library(error)),
        }
    }

    async fn download(&mut self, request: &[u8]) -> Result<String, instant_acme::Error> {
        if self.status() == OrderStatus::Pending {
            self.inner.poll_ready(&POLLING).await?;
        }
        if self.status() == OrderStatus::Ready {
            self.inner.finalize_csr(request).await?;
        }
        self.inner.poll_certificate(&POLLING).await
    }

    /// Why the order is invalid. The cause of a failed validation is in its challenge.
    async fn failure(&mut self) -> Error {
        let mut authorizations = self.inner.authorizations();
        if let Some(Ok(authorization)) = authorizations.next().await {
            for kind in [ChallengeType::Http01, ChallengeType::TlsAlpn01] {
                let mut challenges = authorization.challenges.iter();
                let challenge = challenges.find(|it| it.r#type == library_type(kind));
                if let Some(problem) = challenge.and_then(|it| it.error.as_ref()) {
                    let (name, cause) = (kind.as_str(), describe(problem));
                    let text = format!("the {name} challenge failed: {cause}");
                    return Error::new(ErrorKind::Validation, text);
                }
            }
        }
        let cause = self.inner.state().error.as_ref();
        let cause = cause.map_or_else(|| "no reason given".to_owned(), describe);
        Error::new(
            ErrorKind::Rejected,
            format!("the order is invalid: {cause}"),
        )
    }

    fn status(&mut self) -> OrderStatus {
        self.inner.state().status
    }
}

fn library_type(kind: ChallengeType) -> instant_acme::ChallengeType {
    match kind {
        ChallengeType::Http01 => instant_acme::ChallengeType::Http01,
        ChallengeType::TlsAlpn01 => instant_acme::ChallengeType::TlsAlpn01,
    }
}
