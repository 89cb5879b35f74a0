//! Decides which certificates are due and which records are obsolete. Does no I/O.

use std::collections::BTreeMap;

use node_trust::records::{Record, RecordSet};
use proxy_acme::{InternalRoot, OrderStatus};
use proxy_config::PrivateKey;
use proxy_config::compiled::{CaSource, CertificateId, ChallengeType, Issuer, ManagedCertificate};

use crate::acme::record::{
    CHALLENGES, INTERNAL_ROOT, ISSUED, Issued, ORDERS, OrderState, PAUSES_PREFIX, Pause, Table,
};

/// How far in the future a certificate's validity may begin before it is replaced, in seconds.
const CLOCK_SKEW_MAX: u64 = 60;
/// Failed attempts after which an order is replaced: before it is finalized, and afterwards.
const OPEN_ORDER_FAILURES_MAX: u32 = 2;
const FINALIZED_ORDER_FAILURES_MAX: u32 = 6;
/// How long a finalized order is kept although the CA denies it or no listener needs it, and how
/// long a pause counts towards the next one, in seconds.
const RETENTION: u64 = 86_400;
/// Failed attempts after which hosts stop waiting for a wildcard that has no usable certificate.
const WILDCARD_FAILURES_MAX: u32 = 3;
/// Let's Encrypt allows a host five failed validations, and then one more every 12 minutes.
const FAILURE_BURST: u32 = 5;
const FAILURE_INTERVAL: u64 = 720;

/// The certificates that the config needs on any node.
pub(super) type Needed = BTreeMap<CertificateId, ManagedCertificate>;

/// How a host gets its next certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// From its issuer, at this time.
    Order(u64),
    /// From this wildcard, at this time.
    Copy(&'a CertificateId, u64),
    /// From this wildcard, once that has a new one.
    Follow(&'a CertificateId),
}

/// The next step for `id`, which must be needed. `can_open` is as for [`due_time`].
pub(super) fn next_step<'a>(
    set: &RecordSet,
    needed: &'a Needed,
    id: &CertificateId,
    now: u64,
    can_open: impl Fn(&PrivateKey) -> bool + Copy,
) -> Step<'a> {
    let due = |id: &CertificateId| due_time(set, id, &needed[id].issuer, now, can_open);
    let Some(wildcard) = &needed[id].wildcard else {
        return Step::Order(due(id));
    };
    let own = usable(set, id, can_open).filter(|_| ORDERS.get(set, id).is_none());
    // A wildcard gets half of its remaining time to renew, which leaves the rest for the hosts.
    let shared = usable(set, wildcard, can_open)
        .filter(|it| now < it.renew_at.midpoint(it.certificate.validity.not_after));
    match (own, shared) {
        (Some(own), Some(shared)) if own.certificate == shared.certificate => {
            Step::Follow(wildcard)
        }
        (Some(_), Some(_)) => Step::Copy(wildcard, due(id)),
        (None, Some(_)) => Step::Copy(wildcard, 0),
        (Some(_), None) if due(id) > now => Step::Order(due(id)),
        (_, None) => {
            let order = ORDERS
                .get(set, wildcard)
                .and_then(Record::decode::<OrderState>);
            let is_failing =
                order.is_some_and(|it| it.failures >= WILDCARD_FAILURES_MAX || it.is_rate_limited);
            match is_failing && due(wildcard) > now {
                true => Step::Order(due(id)),
                false => Step::Follow(wildcard),
            }
        }
    }
}

fn usable(
    set: &RecordSet,
    id: &CertificateId,
    can_open: impl Fn(&PrivateKey) -> bool,
) -> Option<Issued> {
    let record = ISSUED.get(set, id)?;
    record
        .decode()
        .filter(|_| record.secret.as_ref().is_some_and(can_open))
}

/// When the next attempt for a needed certificate is due; 0 for immediately. `can_open` is false
/// for a key whose data key is lost.
fn due_time(
    set: &RecordSet,
    id: &CertificateId,
    issuer: &Issuer,
    now: u64,
    can_open: impl Fn(&PrivateKey) -> bool,
) -> u64 {
    if let Some(order) = ORDERS.get(set, id).and_then(Record::decode::<OrderState>) {
        // Changed settings may have fixed the error.
        let is_waiting = order.is_rate_limited || order.settings == settings_checksum(issuer);
        return if is_waiting { order.retry_at } else { 0 };
    }
    let Some(issued) = usable(set, id, can_open).filter(|it| !it.is_copy) else {
        return 0;
    };
    let root = || Some(set.get(INTERNAL_ROOT)?.decode::<InternalRoot>()?.name);
    // It was signed while the leader's clock was ahead. An ACME CA uses its own clock, so ordering
    // again from one would only repeat until its rate limit.
    let is_postdated = issued.certificate.validity.not_before > now + CLOCK_SKEW_MAX;
    match issuer {
        Issuer::Internal if is_postdated || issued.root != root() => 0,
        _ => issued.renew_at,
    }
}

/// The pause of its issuer that a certificate must wait for, if any.
pub(super) fn pause(set: &RecordSet, id: &CertificateId, now: u64) -> Option<Pause> {
    let pause: Pause = set.get(&Pause::key(&id.issuer))?.decode()?;
    let order = ORDERS.get(set, id).and_then(Record::decode::<OrderState>);
    let is_exempt = order.is_some_and(|it| it.is_requested || it.progress.finalized_at.is_some());
    (pause.until > now && !is_exempt).then_some(pause)
}

/// Whether `id` is in a back-off that can end now without exceeding a limit of the CA.
pub(super) fn may_retry_early(set: &RecordSet, id: &CertificateId, now: u64) -> bool {
    let order = ORDERS.get(set, id).and_then(Record::decode::<OrderState>);
    pause(set, id, now).is_none()
        && order.is_some_and(|it| {
            let has_allowance =
                it.failures < FAILURE_BURST || now >= it.failed_at + FAILURE_INTERVAL;
            it.retry_at > now && !it.is_rate_limited && has_allowance
        })
}

/// Whether to continue with the stored order, rather than start another. `status` is `None` if the
/// CA does not return the order.
pub(super) fn keeps_order(order: &OrderState, status: Option<OrderStatus>, now: u64) -> bool {
    let (failures, is_requested) = (order.progress.failures, order.is_requested);
    match status {
        // The attempt reports the reason.
        Some(OrderStatus::Invalid) => failures == 0 && !is_requested,
        Some(OrderStatus::Pending) if is_requested => false,
        Some(OrderStatus::Pending | OrderStatus::Ready) => failures < OPEN_ORDER_FAILURES_MAX,
        Some(OrderStatus::Processing) if is_requested && failures > 0 => false,
        None if !is_recently_finalized(order, now) => false,
        _ => failures < FINALIZED_ORDER_FAILURES_MAX,
    }
}

fn is_recently_finalized(order: &OrderState, now: u64) -> bool {
    order
        .progress
        .finalized_at
        .is_some_and(|time| now.saturating_sub(time) < RETENTION)
}

/// Identifies the settings that can make an attempt fail.
pub(super) fn settings_checksum(issuer: &Issuer) -> u32 {
    let Issuer::Acme(acme) = issuer else {
        return 0;
    };
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(format!("{acme:?}").as_bytes());
    if let Some(CaSource::Secret { trusted_ca, .. }) = &acme.trusted_ca {
        hasher.update(trusted_ca.as_bytes());
    }
    hasher.finalize()
}

/// The keys of the records that can be deleted.
///
/// A certificate is kept until it expires, and a rate limit until it ends, so that removing a host
/// and adding it again costs no request to the CA.
pub(super) fn obsolete(set: &RecordSet, needed: &Needed, now: u64) -> Vec<String> {
    let has_expired = |record: &Record| {
        let issued = record.decode::<Issued>();
        issued.is_none_or(|it| it.certificate.validity.not_after < now)
    };
    let is_over = |record: &Record| {
        let order = record.decode::<OrderState>();
        order.is_none_or(|it| {
            (!it.is_rate_limited || it.retry_at < now) && !is_recently_finalized(&it, now)
        })
    };
    let mut keys = Vec::new();
    let mut collect = |table: Table, is_obsolete: &dyn Fn(&Record) -> bool| {
        let unused = table.iter(set).filter(|(id, _)| !needed.contains_key(id));
        let found = unused.filter(|(_, record)| is_obsolete(record));
        keys.extend(found.map(|(id, _)| table.key(&id)));
    };
    collect(ISSUED, &has_expired);
    collect(ORDERS, &is_over);
    collect(CHALLENGES, &|_| true);
    for (key, record) in set.iter().filter(|(key, _)| key.starts_with(PAUSES_PREFIX)) {
        let until = record.decode::<Pause>().map_or(0, |pause| pause.until);
        if now.saturating_sub(until) > RETENTION {
            keys.push(key.clone());
        }
    }
    keys
}

/// The configured challenge types, with the one that last succeeded first, and the one that last
/// failed last.
pub(super) fn challenge_order(
    configured: &[ChallengeType],
    succeeded: Option<ChallengeType>,
    failed: Option<ChallengeType>,
) -> Vec<ChallengeType> {
    let mut types = configured.to_vec();
    types.sort_by_key(|&kind| (Some(kind) == failed, Some(kind) != succeeded));
    types
}

#[cfg(test)]
mod tests {
    use proxy_acme::{Certificate, Validity};
    use serde::Serialize;

    use super::*;

    fn id() -> CertificateId {
        CertificateId {
            issuer: "internal".into(),
            host: "a.test".into(),
        }
    }

    fn record(value: impl Serialize) -> Record {
        Record {
            revision: 1,
            value: serde_json::to_value(value).unwrap(),
            secret: Some(PrivateKey::from_sealed("0123456789abcdef", "AAAA").unwrap()),
        }
    }

    fn root(name: &str) -> Record {
        record(InternalRoot {
            name: name.into(),
            certificate: String::new(),
            not_after: u64::MAX,
        })
    }

    /// A certificate that is valid from 300, is due at 600 and expires at 900.
    fn issued() -> RecordSet {
        let issued = Issued {
            certificate: Certificate {
                chain: String::new(),
                serial: "1".into(),
                validity: Validity {
                    not_before: 300,
                    not_after: 900,
                },
            },
            renew_at: 600,
            challenge: None,
            root: Some("first".into()),
            obtained_at: 300,
            keep_until: 300,
            is_copy: false,
        };
        let root = (INTERNAL_ROOT.to_owned(), root("first"));
        RecordSet::from([(ISSUED.key(&id()), record(issued)), root])
    }

    fn with_order(settings: u32, is_rate_limited: bool) -> RecordSet {
        let order = OrderState {
            retry_at: 700,
            settings,
            is_rate_limited,
            ..OrderState::default()
        };
        let mut set = issued();
        set.insert(ORDERS.key(&id()), record(order));
        set
    }

    fn due(set: &RecordSet) -> u64 {
        due_time(set, &id(), &Issuer::Internal, 400, |_| true)
    }

    #[test]
    fn a_certificate_is_due_early_if_it_is_missing_unreadable_or_from_an_old_root() {
        let mut set = issued();
        assert_eq!(due(&set), 600);
        assert_eq!(due(&RecordSet::new()), 0);
        assert_eq!(due_time(&set, &id(), &Issuer::Internal, 400, |_| false), 0);
        set.insert(INTERNAL_ROOT.into(), root("second"));
        assert_eq!(due(&set), 0);
    }

    #[test]
    fn an_internal_certificate_that_is_not_valid_yet_is_due() {
        let due_at = |now| due_time(&issued(), &id(), &Issuer::Internal, now, |_| true);
        assert_eq!(due_at(300 - CLOCK_SKEW_MAX), 600);
        assert_eq!(due_at(299 - CLOCK_SKEW_MAX), 0);
    }

    #[test]
    fn changed_settings_end_a_back_off_but_not_a_rate_limit() {
        assert_eq!(due(&with_order(0, false)), 700);
        assert_eq!(due(&with_order(1, false)), 0);
        assert_eq!(due(&with_order(1, true)), 700);
    }

    #[test]
    fn an_early_retry_stays_within_the_limits_of_the_ca() {
        let may_retry = |failures, failed_at, is_rate_limited| {
            let order = OrderState {
                failures,
                failed_at,
                is_rate_limited,
                retry_at: 5000,
                ..OrderState::default()
            };
            let mut set = issued();
            set.insert(ORDERS.key(&id()), record(order));
            may_retry_early(&set, &id(), 1000)
        };
        assert!(may_retry(4, 999, false) && may_retry(5, 280, false));
        assert!(!may_retry(5, 281, false) && !may_retry(1, 0, true));
        assert!(!may_retry_early(&issued(), &id(), 1000));
    }

    #[test]
    fn unused_records_are_kept_while_they_can_save_a_request() {
        let (issued, order) = (ISSUED.key(&id()), ORDERS.key(&id()));
        let unused = |set: &RecordSet, now| obsolete(set, &Needed::new(), now);
        assert_eq!(unused(&with_order(0, false), 650), [&*order]);
        let set = with_order(0, true);
        assert!(unused(&set, 650).is_empty());
        assert_eq!(unused(&set, 901), [issued, order]);
        let certificate = ManagedCertificate {
            issuer: Issuer::Internal,
            listeners: Vec::new(),
            wildcard: None,
            awaits_rollout: false,
        };
        assert!(obsolete(&set, &Needed::from([(id(), certificate)]), 901).is_empty());
    }

    #[test]
    fn an_order_is_kept_longest_if_it_may_have_a_certificate() {
        use OrderStatus::{Invalid, Pending, Processing, Ready, Valid};
        // The number of failures at which it is replaced: automatically, and on request.
        for (status, finalized_at, expected) in [
            (Some(Pending), None, [2, 0]),
            (Some(Invalid), None, [1, 0]),
            (Some(Ready), Some(1), [2, 2]),
            (Some(Processing), Some(1), [6, 1]),
            (Some(Valid), None, [6, 6]),
            (None, Some(1), [6, 6]),
            (None, Some(0), [0, 0]),
            (None, None, [0, 0]),
        ] {
            let limits = [false, true].map(|is_requested| {
                let mut order = OrderState {
                    is_requested,
                    ..OrderState::default()
                };
                order.progress.finalized_at = finalized_at;
                while keeps_order(&order, status, RETENTION) {
                    order.progress.failures += 1;
                }
                order.progress.failures
            });
            assert_eq!(limits, expected, "{status:?}");
        }
    }

    #[test]
    fn a_finalized_order_outlasts_its_listener_and_ignores_a_pause() {
        let limit = Pause {
            until: 9,
            ..Pause::default()
        };
        let mut set = RecordSet::from([(Pause::key("internal"), record(limit))]);
        assert!(pause(&set, &id(), 8).is_some() && pause(&set, &id(), 9).is_none());
        let mut order = OrderState::default();
        order.progress.finalized_at = Some(1);
        set.insert(ORDERS.key(&id()), record(order));
        assert!(pause(&set, &id(), 8).is_none());
        assert!(obsolete(&set, &Needed::new(), RETENTION).is_empty());
        assert_eq!(obsolete(&set, &Needed::new(), 2 * RETENTION).len(), 2);
    }

    #[test]
    fn a_failure_changes_the_challenge_type() {
        use ChallengeType::{Http01, TlsAlpn01};
        let first = |succeeded, failed| challenge_order(&[Http01, TlsAlpn01], succeeded, failed)[0];
        assert_eq!(first(None, None), Http01);
        assert_eq!(first(None, Some(Http01)), TlsAlpn01);
        assert_eq!(first(Some(TlsAlpn01), None), TlsAlpn01);
        assert_eq!(first(Some(TlsAlpn01), Some(TlsAlpn01)), Http01);
    }

    #[test]
    fn a_covered_host_orders_only_if_its_wildcard_fails_or_is_removed() {
        let wildcard = CertificateId {
            host: "*.test".into(),
            ..id()
        };
        let entry = |wildcard| ManagedCertificate {
            issuer: Issuer::Internal,
            listeners: Vec::new(),
            wildcard,
            awaits_rollout: false,
        };
        let needed = Needed::from([
            (id(), entry(Some(wildcard.clone()))),
            (wildcard.clone(), entry(None)),
        ]);
        let step = |set: &RecordSet, now| next_step(set, &needed, &id(), now, |_| true);
        assert_eq!(step(&RecordSet::new(), 400), Step::Follow(&wildcard));

        let mut set = issued();
        let mut shared = usable(&set, &id(), |_| true).unwrap();
        shared.certificate.serial = "2".into();
        set.insert(ISSUED.key(&wildcard), record(&shared));
        assert_eq!(step(&set, 400), Step::Copy(&wildcard, 600));
        shared.is_copy = true;
        set.insert(ISSUED.key(&id()), record(&shared));
        assert_eq!(step(&set, 800), Step::Follow(&wildcard));
        assert_eq!(due(&set), 0, "without the wildcard");

        let failing = OrderState {
            failures: WILDCARD_FAILURES_MAX,
            retry_at: 800,
            ..OrderState::default()
        };
        set.insert(ORDERS.key(&wildcard), record(failing));
        assert_eq!(step(&set, 749), Step::Follow(&wildcard));
        assert_eq!(step(&set, 750), Step::Order(0));

        (shared.certificate.serial, shared.is_copy) = ("3".into(), false);
        set.insert(ISSUED.key(&wildcard), record(shared));
        assert_eq!(step(&set, 400), Step::Copy(&wildcard, 0));
    }
}
