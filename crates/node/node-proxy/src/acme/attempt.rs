//! One attempt to obtain a certificate, and the records that it writes.
//!
//! An attempt claims the certificate's order record, and each later write checks that claim. So a
//! deposed leader cannot overwrite the work of its successor.

use std::sync::Arc;
use std::time::Duration;

use node_trust::records::{self, Change, Record, Records};
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{
    Certificate, CertificateKey, Challenge, Error, ErrorKind, renewal_time, retry_delay,
};
use proxy_config::PrivateKey;
use proxy_config::compiled::{CertificateId, ChallengeType};
use proxy_dns::txt::TxtRecord;
use store_mvcc::Image;
use tonic::Status;

use crate::acme::record::{CHALLENGES, ISSUED, Issued, ORDERS, OrderProgress, OrderState, now};

/// How often a write is repeated if the record changed concurrently, as when it is resealed.
pub(super) const CONFLICTS_MAX: usize = 5;
const CLAIM_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a renewed certificate is kept, whatever its renewal information.
const KEEP_SECONDS_MIN: u64 = 60;
const KEEP_SECONDS_MAX: u64 = 6 * 3600;

/// A claimed order record.
pub(super) struct Attempt {
    records: Records,
    pub(super) id: CertificateId,
    /// The order record when it was claimed.
    pub(super) state: OrderState,
    sealed_key: Option<PrivateKey>,
    /// The type of the challenge that this attempt has published.
    challenge: Option<ChallengeType>,
    /// The CA is reachable, so a failure counts against the order.
    pub(super) has_reached_ca: bool,
    /// The record's revision before it was claimed.
    replaced_revision: i64,
}

/// The result of a successful attempt.
pub(super) struct Obtained {
    pub(super) certificate: Certificate,
    pub(super) key: CertificateKey,
    /// The name of the internal root, if that signed it.
    pub(super) root: Option<String>,
}

impl Attempt {
    /// Claims the order record. Returns `None` if the certificate's records differ from `image`, in
    /// which the attempt was found to be due.
    pub(super) async fn claim(
        records: Records,
        image: Image,
        id: CertificateId,
        settings: u32,
    ) -> Result<Option<Self>, Error> {
        let (key, issued_key) = (ORDERS.key(&id), ISSUED.key(&id));
        let order = records::get(&image, &key);
        let state = OrderState {
            attempt: Some(rand::random()),
            retry_at: 0,
            is_rate_limited: false,
            settings,
            ..order.as_ref().and_then(Record::decode).unwrap_or_default()
        };
        let sealed_key = order.as_ref().and_then(|order| order.secret.clone());
        let change = Change::new()
            .expect(&key, revision(order.as_ref()))
            .expect(
                &issued_key,
                revision(records::get(&image, &issued_key).as_ref()),
            )
            .put(&key, &state, sealed_key.clone());
        let is_claimed = records.commit(change).await.map_err(store_error)?;
        Ok(is_claimed.then_some(Self {
            records,
            id,
            state,
            sealed_key,
            challenge: None,
            has_reached_ca: false,
            replaced_revision: revision(order.as_ref()),
        }))
    }

    /// Completes when the claim is revoked, as by `skein cert renew`.
    pub(super) fn superseded(&self) -> impl Future<Output = ()> + use<> {
        let (records, key) = (self.records.clone(), ORDERS.key(&self.id));
        let (claim, replaced) = (self.state.attempt, self.replaced_revision);
        let is_revoked = move |record: Record| {
            let state = record.decode::<OrderState>();
            record.revision > replaced && state.is_some_and(|state| state.attempt != claim)
        };
        async move {
            while !records::get(&records.local_image(), &key).is_some_and(is_revoked) {
                tokio::time::sleep(CLAIM_CHECK_INTERVAL).await;
            }
        }
    }

    /// The URL of an earlier attempt's order, and the key that its certificate is for.
    pub(super) async fn saved_order(
        &self,
        keys: &DataKeys,
    ) -> Result<Option<(String, CertificateKey)>, Error> {
        let Some(url) = self.state.url.clone() else {
            return Ok(None);
        };
        let record = Record {
            revision: 0,
            value: serde_json::Value::Null,
            secret: self.sealed_key.clone(),
        };
        let key = open(&self.records, keys, &ORDERS.key(&self.id), Some(&record)).await?;
        Ok(key.and_then(|key| Some((url, CertificateKey::from_pem(&key).ok()?))))
    }

    /// Stores a new order, so that any leader can finish it.
    pub(super) async fn save_order(
        &self,
        url: &str,
        key: &CertificateKey,
        account: &str,
    ) -> Result<(), Error> {
        let name = ORDERS.key(&self.id);
        let sealed = self.records.seal(&name, &key.to_pem()).await;
        let sealed = sealed.map_err(store_error)?;
        self.commit(|mut state, _| {
            state.url = Some(url.to_owned());
            state.progress = OrderProgress {
                account: Some(account.to_owned()),
                ..OrderProgress::default()
            };
            state.is_requested = false;
            Change::new().put(&name, &state, Some(sealed.clone()))
        })
        .await
    }

    /// Records that the order is about to be finalized.
    pub(super) async fn mark_finalized(&self) -> Result<(), Error> {
        self.commit(|mut state, sealed_key| {
            state.progress.finalized_at.get_or_insert_with(now);
            Change::new().put(&ORDERS.key(&self.id), &state, sealed_key)
        })
        .await
    }

    /// Stores which TXT record remains to be removed.
    pub(super) async fn save_txt_record(&self, record: Option<&TxtRecord>) -> Result<(), Error> {
        self.commit(|mut state, sealed_key| {
            state.txt_record = record.cloned();
            Change::new().put(&ORDERS.key(&self.id), &state, sealed_key)
        })
        .await
    }

    /// Stores a challenge for all nodes to serve. Returns an image that has it.
    pub(super) async fn publish(&mut self, challenge: &Challenge) -> Result<Image, Error> {
        self.challenge = Some(challenge.kind);
        let key = CHALLENGES.key(&self.id);
        self.commit(|_, _| Change::new().put(&key, challenge, None))
            .await?;
        self.records.image().await.map_err(store_error)
    }

    /// The challenge type with which the current certificate was obtained.
    pub(super) fn previous_challenge(&self) -> Option<ChallengeType> {
        self.previous()?.challenge
    }

    /// The certificate that this attempt replaces, if it was ordered for this host.
    pub(super) fn previous(&self) -> Option<Issued> {
        let record = records::get(&self.records.local_image(), &ISSUED.key(&self.id))?;
        record.decode::<Issued>().filter(|it| !it.is_copy)
    }

    /// Stores the certificate, and deletes the order and the challenge.
    pub(super) async fn succeed(&self, obtained: Obtained) -> Result<(), Error> {
        let now = now();
        let renew_at = renewal_time(obtained.certificate.validity, now, rand::random());
        // Orders back off if the CA wants every new certificate replaced at once.
        let keep = self.previous().map_or(0, |it| {
            (2 * now.saturating_sub(it.obtained_at)).clamp(KEEP_SECONDS_MIN, KEEP_SECONDS_MAX)
        });
        let issued = Issued {
            renew_at,
            obtained_at: now,
            keep_until: renew_at.min(now + keep),
            certificate: obtained.certificate,
            challenge: self.challenge.or_else(|| self.previous_challenge()),
            root: obtained.root,
            is_copy: false,
        };
        self.store(issued, &obtained.key.to_pem()).await
    }

    /// Like [`Self::succeed`], with the certificate of `wildcard`.
    pub(super) async fn copy(
        &self,
        wildcard: &CertificateId,
        keys: &DataKeys,
    ) -> Result<(), Error> {
        let name = ISSUED.key(wildcard);
        let record = records::get(&self.records.local_image(), &name);
        let key = open(&self.records, keys, &name, record.as_ref()).await?;
        let Some((mut issued, key)) = record.and_then(|it| it.decode::<Issued>()).zip(key) else {
            return Err(Error::local("the wildcard's certificate is unreadable"));
        };
        issued.is_copy = true;
        self.store(issued, &key).await
    }

    async fn store(&self, issued: Issued, key: &str) -> Result<(), Error> {
        let name = ISSUED.key(&self.id);
        let sealed = self.records.seal(&name, key).await.map_err(store_error)?;
        self.commit(|_, _| {
            Change::new()
                .put(&name, &issued, Some(sealed.clone()))
                .delete(&ORDERS.key(&self.id))
                .delete(&CHALLENGES.key(&self.id))
        })
        .await?;
        let (host, issuer) = (&self.id.host, &self.id.issuer);
        let expires = tls::date(issued.certificate.validity.not_after);
        tracing::info!(%host, %issuer, %expires, "obtained a certificate");
        Ok(())
    }

    /// Stores the error and the time of the next attempt.
    pub(super) async fn fail(&self, error: &Error) -> Result<(), Error> {
        let failures = self.state.failures.saturating_add(1);
        let retry_seconds = retry_delay(error, failures, rand::random()).as_secs();
        let (host, issuer) = (&self.id.host, &self.id.issuer);
        tracing::warn!(
            %host, %issuer, %error, failures, retry_seconds,
            "failed to obtain a certificate"
        );
        self.commit(|mut state, mut sealed_key| {
            let mut change = Change::new();
            (state.attempt, state.is_requested) = (None, false);
            (state.failures, state.failed_at) = (failures, now());
            state.last_error = error.to_string();
            // The current second has begun already.
            state.retry_at = now() + 1 + retry_seconds;
            state.is_rate_limited =
                error.kind() == ErrorKind::RateLimited || error.retry_after().is_some();
            let is_finalized = state.progress.finalized_at.is_some();
            if self.has_reached_ca
                && !matches!(error.kind(), ErrorKind::Local | ErrorKind::RateLimited)
            {
                state.progress.failures = state.progress.failures.saturating_add(1);
                let failed = self.challenge.filter(|_| !is_finalized);
                state.failed_challenge = failed.or(state.failed_challenge);
            }
            // After other errors, the next attempt decides by the order's status. The CA may still
            // be validating it, so the challenge stays too.
            if matches!(
                error.kind(),
                ErrorKind::Validation | ErrorKind::InvalidOrder
            ) {
                (state.url, state.progress, sealed_key) = Default::default();
                change = change.delete(&CHALLENGES.key(&self.id));
            }
            change.put(&ORDERS.key(&self.id), &state, sealed_key)
        })
        .await
    }

    /// Commits the change that `build` derives from the order record, if this attempt still has it.
    async fn commit(
        &self,
        build: impl Fn(OrderState, Option<PrivateKey>) -> Change,
    ) -> Result<(), Error> {
        let key = ORDERS.key(&self.id);
        for _ in 0..CONFLICTS_MAX {
            let image = self.records.image().await.map_err(store_error)?;
            let Some(record) = records::get(&image, &key) else {
                return Err(Error::local("no listener needs the certificate any more"));
            };
            let state = record.decode::<OrderState>();
            let Some(state) = state.filter(|state| state.attempt == self.state.attempt) else {
                return Err(Error::local("another attempt has taken over"));
            };
            let change = build(state, record.secret).expect(&key, record.revision);
            if self.records.commit(change).await.map_err(store_error)? {
                return Ok(());
            }
        }
        Err(Error::local("the order is being changed concurrently"))
    }
}

/// The secret of the record `name`; `None` if it has none, or its data key is lost.
pub(super) async fn open(
    records: &Records,
    keys: &DataKeys,
    name: &str,
    record: Option<&Record>,
) -> Result<Option<Arc<str>>, Error> {
    let Some(record) = record else {
        return Ok(None);
    };
    if let Ok(secret) = keys.open_record(record, name) {
        return Ok(Some(secret));
    }
    // A new leader has all data keys only once it can seal.
    records.seal(name, "").await.map_err(store_error)?;
    Ok(keys.open_record(record, name).ok())
}

/// The revision to expect of a record that may be absent.
pub(super) fn revision(record: Option<&Record>) -> i64 {
    record.map_or(0, |record| record.revision)
}

pub(super) fn store_error(status: Status) -> Error {
    Error::local(format!("the store is unavailable: {}", status.message()))
}
