//! The task that obtains and renews certificates while this server leads.
//!
//! All its state is in the records, so it stops at any point when leadership is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_config::cache::ConfigCache;
use node_trust::records::{self, Change, Record, RecordSet, Records};
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{Error, ErrorKind};
use proxy_config::compiled::{
    CertificateId, INTERNAL_ISSUER, Issuer, managed_certificates, staged_certificates,
};
use store_mvcc::Image;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Status;

use crate::acme::attempt::Attempt;
use crate::acme::dns::DnsSolver;
use crate::acme::external::Acme;
use crate::acme::internal;
use crate::acme::plan::{self, Needed, Step};
use crate::acme::propagation::Propagation;
use crate::acme::record::{ISSUED, Issued, ORDERS, OrderState, PREFIX, now};
use crate::acme::renewal_info::{Polls, Subject, Subjects};

/// How often the task looks for changes of leadership, config and records.
const TICK: Duration = Duration::from_millis(200);
/// The longest time between two plans, in seconds.
const PLAN_INTERVAL_MAX: u64 = 60;
/// Concurrent attempts per issuer, so that a slow CA delays no other. Further ones wait.
const ACME_ATTEMPTS_MAX: usize = 128;
const INTERNAL_ATTEMPTS_MAX: usize = 32;
/// How many of a CA's attempts may be younger than [`STARTING_TIME`]. Older ones mostly wait, as
/// for an unreachable host, and must not hold up the others.
const STARTING_ATTEMPTS_MAX: usize = 8;
const STARTING_TIME: Duration = Duration::from_secs(2);
/// Obsolete records that one transaction deletes.
const DELETIONS_MAX: usize = 64;
/// How long a new leader waits for data keys before it replaces a certificate that it cannot open.
const DATA_KEY_WAIT: Duration = Duration::from_secs(30);
/// The pause after an attempt whose result, and so whose back-off, could not be stored.
const STORE_BACK_OFF: Duration = Duration::from_secs(5);

/// Obtains the certificates that the config needs. Cheap to clone.
#[derive(Clone)]
pub struct Manager {
    records: Records,
    keys: DataKeys,
    config: ConfigCache,
    acme: Arc<Acme>,
}

/// What there is to do in one image.
struct Plan {
    /// The most urgent first.
    due: Vec<Due>,
    deletions: Change,
    polled: Subjects,
    /// When the next certificate becomes due.
    next: u64,
}

/// A certificate that needs an attempt.
struct Due {
    id: CertificateId,
    issuer: Issuer,
    /// The certificate to copy instead of ordering.
    wildcard: Option<CertificateId>,
    since: u64,
    /// Its last attempt failed, and no operator is waiting for this one.
    is_retry: bool,
}

/// The attempts in flight. Dropping it cancels them.
#[derive(Default)]
struct Attempts {
    tasks: JoinSet<CertificateId>,
    /// When the attempt for each host started.
    by_issuer: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Instant>>,
}

impl Manager {
    pub fn new(
        records: Records,
        keys: DataKeys,
        config: ConfigCache,
        propagation: Propagation,
        dns: DnsSolver,
    ) -> Self {
        let acme = Arc::new(Acme::new(records.clone(), keys.clone(), propagation, dns));
        Self {
            records,
            keys,
            config,
            acme,
        }
    }

    /// Never returns.
    pub async fn run(self) {
        while_leader(self.records.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        let (elected, mut attempts) = (Instant::now(), Attempts::default());
        let (mut seen, mut next_plan) = (self.records.local_image(), 0);
        let mut polls = Polls::default();
        while term.is_current() {
            let image = self.records.local_image();
            let is_changed = image.config_revision() != seen.config_revision()
                || records::changed(&seen, &image, PREFIX);
            seen = image;
            // A longer wait means that the clock was set back.
            let is_waiting =
                (1..=PLAN_INTERVAL_MAX).contains(&u64::saturating_sub(next_plan, now()));
            let has_polled = polls.collect_finished();
            if attempts.collect_finished() || has_polled || is_changed || !is_waiting {
                let has_data_keys = elected.elapsed() > DATA_KEY_WAIT;
                let result = self
                    .start_due(&mut attempts, &mut polls, has_data_keys)
                    .await;
                next_plan = result.unwrap_or_else(|status| {
                    tracing::debug!(error = status.message(), "failed to check the certificates");
                    now() + 1
                });
            }
            term.sleep(TICK).await;
        }
    }

    /// Starts the attempts that are due, and deletes obsolete records. Returns when to plan again.
    async fn start_due(
        &self,
        attempts: &mut Attempts,
        polls: &mut Polls,
        has_data_keys: bool,
    ) -> Result<u64, Status> {
        let image = self.records.image().await?;
        let (manager, planned) = (self.clone(), image.clone());
        let plan = blocking::run(move || manager.plan(&planned, has_data_keys)).await;
        // Attempts make way for others as they age.
        let next = if plan.due.is_empty() {
            plan.next
        } else {
            now() + 1
        };
        for due in plan.due {
            if attempts.admit(&due.id, due.is_retry, Instant::now()) {
                let attempt = self.clone().attempt(image.clone(), due);
                attempts.tasks.spawn(attempt);
            }
        }
        polls.start_due(plan.polled, &self.records);
        if !plan.deletions.is_empty() {
            self.records.commit(plan.deletions).await?;
        }
        Ok(next)
    }

    fn plan(&self, image: &Image, has_data_keys: bool) -> Plan {
        let (set, needed, now) = (
            records::list(image, PREFIX),
            needed(&self.config, image),
            now(),
        );
        let mut deletions = Change::new();
        for key in plan::obsolete(&set, &needed, now)
            .iter()
            .take(DELETIONS_MAX)
        {
            deletions = deletions.expect(key, set[key].revision).delete(key);
        }
        let polled = polled(&set, &needed, now);
        let (mut due, mut next) = (Vec::new(), now + PLAN_INTERVAL_MAX);
        for (id, certificate) in &needed {
            let can_open = |key: &_| !has_data_keys || self.keys.can_open(key);
            let (since, wildcard) = match plan::next_step(&set, &needed, id, now, can_open) {
                Step::Order(time) => (time, None),
                Step::Copy(wildcard, time) => (time, Some(wildcard.clone())),
                Step::Follow(_) => continue,
            };
            let pause = plan::pause(&set, id, now).filter(|_| wildcard.is_none());
            let time = pause.map_or(since, |pause| pause.until.max(since));
            if time > now {
                next = next.min(time);
                continue;
            }
            let order = ORDERS.get(&set, id).and_then(Record::decode::<OrderState>);
            if certificate.awaits_rollout && !order.as_ref().is_some_and(|it| it.is_requested) {
                // The last stage changes neither the config nor these records.
                next = next.min(now + 1);
                continue;
            }
            let is_retry = order.is_some_and(|it| it.failures > 0 && !it.is_requested);
            due.push(Due {
                id: id.clone(),
                issuer: certificate.issuer.clone(),
                wildcard,
                since,
                is_retry,
            });
        }
        due.sort_by_key(|due| (due.is_retry, due.since));
        Plan {
            due,
            deletions,
            polled,
            next,
        }
    }

    async fn attempt(self, image: Image, due: Due) -> CertificateId {
        if let Err(error) = self.obtain(image, &due).await {
            let host = &due.id.host;
            tracing::warn!(%host, %error, "failed to store a certificate order");
            sleep(STORE_BACK_OFF).await;
        }
        due.id
    }

    /// Makes one attempt, and stores its certificate or its error.
    async fn obtain(&self, image: Image, due: &Due) -> Result<(), Error> {
        let (id, issuer) = (due.id.clone(), &due.issuer);
        let settings = plan::settings_checksum(issuer);
        let claimed = Attempt::claim(self.records.clone(), image, id, settings).await?;
        let Some(mut attempt) = claimed else {
            return Ok(());
        };
        if let (Issuer::Acme(issuer), Some(wildcard)) = (issuer, &due.wildcard) {
            return Box::pin(self.acme.copy(&attempt, issuer, wildcard)).await;
        }
        let superseded = attempt.superseded();
        let obtained = match issuer {
            Issuer::Internal => internal::obtain(&self.records, &self.keys, &attempt.id.host).await,
            Issuer::Acme(issuer) => tokio::select! {
                obtained = self.acme.obtain(&mut attempt, issuer) => obtained,
                () = superseded => return Ok(()),
            },
        };
        let is_finalized = attempt.state.progress.finalized_at.is_some();
        match obtained {
            Ok(obtained) => attempt.succeed(obtained).await,
            // It is due again when the pause ends. A finalized order would be due at once.
            Err(error) if error.kind() == ErrorKind::Paused && !is_finalized => Ok(()),
            Err(error) => attempt.fail(&error).await,
        }
    }
}

impl Attempts {
    /// Registers an attempt, unless one is in flight for `id`, or its issuer is at the limit.
    /// Retries get only half of a CA's capacity.
    fn admit(&mut self, id: &CertificateId, is_retry: bool, now: Instant) -> bool {
        let hosts = self.by_issuer.entry(id.issuer.clone()).or_default();
        let starting = hosts
            .values()
            .filter(|start| now - **start < STARTING_TIME)
            .count();
        let limit = match &*id.issuer {
            INTERNAL_ISSUER => INTERNAL_ATTEMPTS_MAX,
            _ if starting >= STARTING_ATTEMPTS_MAX => 0,
            _ if is_retry => ACME_ATTEMPTS_MAX / 2,
            _ => ACME_ATTEMPTS_MAX,
        };
        let is_admitted = hosts.len() < limit && !hosts.contains_key(&id.host);
        if is_admitted {
            hosts.insert(id.host.clone(), now);
        }
        is_admitted
    }

    /// Returns whether any attempt has finished. A panic propagates to the caller.
    fn collect_finished(&mut self) -> bool {
        let before = self.tasks.len();
        while let Some(result) = self.tasks.try_join_next() {
            match result {
                Ok(id) => {
                    let hosts = self.by_issuer.entry(id.issuer).or_default();
                    hosts.remove(&id.host);
                }
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => {}
            }
        }
        self.tasks.len() < before
    }
}

/// The certificates whose renewal a CA can still move.
fn polled(set: &RecordSet, needed: &Needed, now: u64) -> Subjects {
    let mut subjects = Subjects::new();
    for (id, certificate) in needed {
        if let Issuer::Acme(issuer) = &certificate.issuer
            && let Some(issued) = ISSUED.get(set, id).and_then(Record::decode::<Issued>)
            && issued.renew_at > now
            && !issued.is_copy
        {
            let (id, serial) = (id.clone(), issued.certificate.serial);
            subjects.insert(Subject { id, serial }, issuer.clone());
        }
    }
    subjects
}

/// The certificates that the config of `image`, or a newer one, needs, and those that nodes still
/// serve while they wait for a roll-out. Blocks.
pub(super) fn needed(config: &ConfigCache, image: &Image) -> Needed {
    let config = config.at_least(image).clone();
    let newest = config.checked.resources();
    match (&config.previous, &config.rollout) {
        (Some(previous), Some(rollout)) => {
            staged_certificates(previous.checked.resources(), newest, |node| {
                rollout.is_waiting(node)
            })
        }
        _ => managed_certificates(newest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_attempts_make_way_and_retries_leave_capacity() {
        let (mut attempts, mut now) = (Attempts::default(), Instant::now());
        let mut admit = |is_retry| {
            now += STARTING_TIME;
            let ids = (0..200).map(|number| CertificateId {
                issuer: "ca".into(),
                host: format!("{number}.test").into(),
            });
            ids.filter(|id| attempts.admit(id, is_retry, now)).count()
        };
        for is_retry in [true, false] {
            assert_eq!([is_retry; 9].map(&mut admit), [8, 8, 8, 8, 8, 8, 8, 8, 0]);
        }
    }
}
