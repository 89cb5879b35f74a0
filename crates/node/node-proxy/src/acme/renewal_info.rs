//! Polls renewal information (RFC 9773), and moves each renewal into the CA's window.
//!
//! Only the renewal time is stored, which a leader of any version follows. A new leader asks about
//! every certificate again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use node_base::blocking;
use node_trust::records::{self, Change, Records};
use proxy_acme::{Directory, Error, RenewalInfoClient};
use proxy_config::compiled::{AcmeIssuer, CertificateId};
use tokio::task::JoinSet;

use crate::acme::attempt::store_error;
use crate::acme::record::{ISSUED, Issued};

/// The time between two polls without `Retry-After`, and the bounds with it (RFC 9773, 4.3.2).
const INTERVAL: Duration = Duration::from_secs(6 * 3600);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(12 * 3600);
const INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(1200);

/// A certificate to poll for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subject {
    pub(super) id: CertificateId,
    pub(super) serial: String,
}

pub(super) type Subjects = BTreeMap<Subject, Arc<AcmeIssuer>>;

/// One leader's polls, with at most one request in flight per CA. Dropping it cancels them.
#[derive(Default)]
pub(super) struct Polls {
    next: BTreeMap<Subject, Instant>,
    busy_issuers: BTreeSet<Arc<str>>,
    tasks: JoinSet<BTreeMap<Subject, Instant>>,
}

impl Polls {
    pub(super) fn start_due(&mut self, mut subjects: Subjects, records: &Records) {
        let now = Instant::now();
        self.next.retain(|_, time| *time > now);
        subjects.retain(|subject, _| !self.next.contains_key(subject));
        for (first, issuer) in &subjects {
            if !self.busy_issuers.insert(first.id.issuer.clone()) {
                continue;
            }
            let batch = subjects.iter().filter(|(subject, other)| {
                subject.id.issuer == first.id.issuer && other.trusted_ca == issuer.trusted_ca
            });
            let batch = batch.map(|(subject, _)| subject.clone()).collect();
            self.tasks
                .spawn(poll_all(records.clone(), issuer.clone(), batch));
        }
    }

    /// Returns whether any polls have finished. A panic propagates to the caller.
    pub(super) fn collect_finished(&mut self) -> bool {
        let before = self.tasks.len();
        while let Some(result) = self.tasks.try_join_next() {
            match result {
                Ok(polled) => {
                    for (subject, time) in polled {
                        self.busy_issuers.remove(&subject.id.issuer);
                        self.next.insert(subject, time);
                    }
                }
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => {}
            }
        }
        self.tasks.len() < before
    }
}

/// Returns when to poll for each subject again.
async fn poll_all(
    records: Records,
    issuer: Arc<AcmeIssuer>,
    batch: Vec<Subject>,
) -> BTreeMap<Subject, Instant> {
    let (mut client, mut next, mut last_error) = (connect(&issuer).await, BTreeMap::new(), None);
    for subject in batch {
        let result = match &client {
            Ok(client) => Box::pin(poll(&records, client, &subject.id)).await,
            Err(error) => Err(error.clone()),
        };
        let interval = result.unwrap_or_else(|error| {
            let interval = error.retry_after().unwrap_or(INTERVAL_AFTER_ERROR);
            // A rate limit holds for the rest of the batch too.
            if error.limit_scope(&subject.id.host).is_some() {
                client = Err(error.clone());
            }
            last_error = Some(error);
            interval
        });
        next.insert(
            subject,
            Instant::now() + interval.clamp(INTERVAL_MIN, INTERVAL_MAX),
        );
    }
    if let Some(error) = last_error {
        tracing::warn!(directory = %issuer.directory, %error, "failed to get renewal information");
    }
    next
}

async fn connect(issuer: &AcmeIssuer) -> Result<RenewalInfoClient, Error> {
    let (url, ca) = (issuer.directory.to_string(), issuer.trusted_ca.clone());
    RenewalInfoClient::new(blocking::run(move || Directory::new(&url, ca)).await?).await
}

/// Updates the renewal time of one certificate. Returns the time until the next poll.
async fn poll(
    records: &Records,
    client: &RenewalInfoClient,
    id: &CertificateId,
) -> Result<Duration, Error> {
    let key = ISSUED.key(id);
    let record = records::get(&records.local_image(), &key);
    let Some((mut issued, record)) = record.and_then(|it| Some((it.decode::<Issued>()?, it)))
    else {
        return Ok(INTERVAL_MIN);
    };
    let Some(info) = client.get(&issued.certificate).await? else {
        return Ok(INTERVAL);
    };
    let (validity, planned) = (issued.certificate.validity, issued.renew_at);
    issued.renew_at = info.renewal_time(validity, planned, issued.keep_until, rand::random());
    if issued.renew_at != planned {
        let change = Change::new()
            .expect(&key, record.revision)
            .put(&key, &issued, record.secret);
        if !records.commit(change).await.map_err(store_error)? {
            return Ok(INTERVAL_MIN);
        }
        let (renews, explanation) = (tls::date(issued.renew_at), info.explanation_url.as_deref());
        tracing::info!(host = %id.host, %renews, explanation, "the CA has moved a renewal");
    }
    Ok(info.retry_after.unwrap_or(INTERVAL))
}
