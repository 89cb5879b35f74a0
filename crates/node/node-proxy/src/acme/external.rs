//! Obtains a certificate from an ACME CA, with the mesh's one account there.

use node_config::staging;
use node_trust::records::{self, Records};
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{Account, CertificateKey, Error, ErrorKind, Method, Order};
use proxy_config::compiled::{AcmeIssuer, CertificateId};

use crate::acme::account::StoredAccount;
use crate::acme::attempt::{Attempt, Obtained};
use crate::acme::dns::DnsSolver;
use crate::acme::pause::Pauses;
use crate::acme::plan::{challenge_order, keeps_order};
use crate::acme::propagation::Propagation;
use crate::acme::record::{CHALLENGES, now};

/// What all ACME attempts of a server share.
pub(super) struct Acme {
    records: Records,
    keys: DataKeys,
    propagation: Propagation,
    pauses: Pauses,
    dns: DnsSolver,
}

impl Acme {
    pub(super) fn new(
        records: Records,
        keys: DataKeys,
        propagation: Propagation,
        dns: DnsSolver,
    ) -> Self {
        Self {
            pauses: Pauses::new(records.clone()),
            records,
            keys,
            propagation,
            dns,
        }
    }

    pub(super) async fn obtain(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
    ) -> Result<Obtained, Error> {
        let result = Box::pin(self.with_account(attempt, issuer)).await;
        if let Err(error) = &result {
            self.pauses.record(attempt, error).await;
        }
        result
    }

    /// Gives the host the certificate of `wildcard`, and cleans up after an order of its own.
    pub(super) async fn copy(
        &self,
        attempt: &Attempt,
        issuer: &AcmeIssuer,
        wildcard: &CertificateId,
    ) -> Result<(), Error> {
        if let (Some(dns), Some(record)) = (&issuer.dns, &attempt.state.txt_record) {
            self.dns.remove(attempt, dns, record).await?;
        }
        attempt.copy(wildcard, &self.keys).await
    }

    async fn with_account(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
    ) -> Result<Obtained, Error> {
        let stored =
            StoredAccount::new(&self.records, &self.keys, &attempt.id.issuer, issuer).await?;
        let credentials = match stored.credentials().await? {
            Some(credentials) => credentials,
            None => {
                self.pauses
                    .admit(attempt, Box::pin(stored.register(None)))
                    .await?
            }
        };
        let account = stored.open(&credentials).await?;
        attempt.has_reached_ca = true;
        match self.order(attempt, issuer, &account).await {
            Ok((order, key)) => self.complete(attempt, issuer, order, key).await,
            Err(error)
                if error.kind() == ErrorKind::Unauthorized && stored.is_gone(&account).await =>
            {
                let registration = Box::pin(stored.register(Some(&credentials)));
                Err(match self.pauses.admit(attempt, registration).await {
                    Ok(_) => error.with_note("the next attempt uses a new account"),
                    Err(cause) => error.with_note(format!("failed to register again: {cause}")),
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Resumes the order of an earlier attempt, or else creates one.
    async fn order(
        &self,
        attempt: &Attempt,
        issuer: &AcmeIssuer,
        account: &Account,
    ) -> Result<(Order, CertificateKey), Error> {
        let host = &attempt.id.host;
        if let Some((url, key)) = attempt.saved_order(&self.keys).await?
            && let Some(order) = resume(attempt, account, &url).await?
        {
            tracing::info!(%host, "resuming an ACME order");
            return Ok((order, key));
        }
        // An earlier order stays stored until the CA has accepted this one.
        let key = CertificateKey::generate()?;
        let replaced = attempt.previous().map(|it| it.certificate);
        let request =
            Box::pin(account.new_order(host, issuer.profile.as_deref(), replaced.as_ref()));
        let order = self.pauses.admit(attempt, request).await?;
        attempt
            .save_order(order.url(), &key, account.thumbprint())
            .await?;
        Ok((order, key))
    }

    async fn complete(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
        mut order: Order,
        key: CertificateKey,
    ) -> Result<Obtained, Error> {
        match issuer
            .dns
            .as_ref()
            .filter(|it| it.spec.covers(&attempt.id.host))
        {
            Some(dns) => Box::pin(self.dns.validate(attempt, dns, &mut order)).await?,
            None => self.validate_at_nodes(attempt, issuer, &mut order).await?,
        }
        attempt.mark_finalized().await?;
        Ok(Obtained {
            certificate: order.finish(&key, now()).await?,
            key,
            root: None,
        })
    }

    async fn validate_at_nodes(
        &self,
        attempt: &mut Attempt,
        issuer: &AcmeIssuer,
        order: &mut Order,
    ) -> Result<(), Error> {
        let (succeeded, failed) = (attempt.previous_challenge(), attempt.state.failed_challenge);
        let types = challenge_order(&issuer.challenges, succeeded, failed);
        let challenge = order.challenge(&types).await?;
        if let Some(challenge) = &challenge {
            let image = attempt.publish(challenge).await?;
            let stored = records::get(&image, &CHALLENGES.key(&attempt.id));
            let stored = stored.ok_or_else(|| Error::local("the challenge was deleted"))?;
            let config = staging::record::common_revision(&image);
            drop(image);
            match self.propagation.wait(stored.revision, config).await {
                Err(error) if attempt.state.failures == 0 => return Err(error),
                // One stuck node, which the CA may never connect to, must not let certificates
                // expire.
                Err(error) => tracing::warn!(%error, "asking the CA to validate anyway"),
                Ok(()) => {}
            }
        }
        order
            .validate(challenge.map(|it| Method::Served(it.kind)))
            .await
    }
}

/// Fetches the order at `url`. Returns `None` if it is to be replaced.
async fn resume(attempt: &Attempt, account: &Account, url: &str) -> Result<Option<Order>, Error> {
    let (state, progress) = (&attempt.state, &attempt.state.progress);
    if progress
        .account
        .as_ref()
        .is_some_and(|it| it != account.thumbprint())
    {
        return Ok(None);
    }
    let mut order = match account.resume_order(url, &attempt.id.host).await {
        Ok(order) => order,
        Err(error) if error.kind() == ErrorKind::RateLimited => return Err(error),
        // An outage shows nothing about the order, unless that has failed before.
        Err(error) if !error.is_refusal() && progress.failures == 0 => return Err(error),
        Err(error) if keeps_order(state, None, now()) => return Err(error),
        Err(_) => return Ok(None),
    };
    if keeps_order(state, Some(order.status()), now()) {
        return Ok(Some(order));
    }
    order.abandon().await;
    Ok(None)
}
