//! Records the certificates that this node presents when they are renewed, near their expiry or
//! expired, and the outcomes of orders for managed certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_report::event::{Event, EventKind};
use mesh_report::report::{CertificateUse, Report, ReportRequest};
use mesh_report::view::Severity;
use node_base::blocking;
use node_base::state::event_log::EventLog;
use node_mesh::reports::ReportPart;
use node_proxy::acme::events::order_outcomes;
use node_proxy::acme::local::LocalCertificates;
use tls::date;

use crate::status::board::unix_seconds;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The last known state of each certificate, by subject.
type Known = BTreeMap<String, State>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct State {
    not_after: u64,
    severity: Severity,
}

/// `loaded` fills in [`Report::certificates`]. Never returns.
pub async fn record(loaded: Arc<dyn ReportPart>, managed: LocalCertificates, events: EventLog) {
    let (mut known, mut records) = (Known::new(), managed.records());
    loop {
        let now = unix_seconds(SystemTime::now());
        let before = std::mem::replace(&mut records, managed.records());
        let (loaded, records, events) = (Arc::clone(&loaded), records.clone(), events.clone());
        let compare = move || {
            let request = ReportRequest {
                certificates: true,
                ..ReportRequest::default()
            };
            let mut report = Report::default();
            loaded.fill(&request, &mut report);
            let mut found = changes(&mut known, &report.certificates, now);
            if !Arc::ptr_eq(&before, &records) {
                found.extend(order_outcomes(&before, &records, now));
            }
            found.into_iter().for_each(|event| events.record(event));
            known
        };
        known = blocking::run(compare).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Updates `known`, and returns the events that led there.
fn changes(known: &mut Known, certificates: &[CertificateUse], now: u64) -> Vec<Event> {
    let subject = |it: &CertificateUse| format!("{} {}", it.kind, it.name);
    let owners = BTreeMap::from_iter(certificates.iter().map(|it| (subject(it), it.namespace())));
    let current = certificates.iter().map(|it| {
        let severity = match now {
            now if now > it.not_after => Severity::Error,
            now if now > it.warn_after => Severity::Warning,
            _ => Severity::Info,
        };
        let not_after = it.not_after;
        let state = State {
            not_after,
            severity,
        };
        (subject(it), state)
    });
    let before = std::mem::replace(known, current.collect());
    let event = |(subject, state): (&String, &State)| {
        let (previous, expiry) = (before.get(subject), date(state.not_after));
        let message = match state.severity {
            _ if previous == Some(state) => return None,
            Severity::Info if previous?.not_after < state.not_after => {
                format!("certificate renewed; valid until {expiry}")
            }
            Severity::Info => format!("certificate changed; valid until {expiry}"),
            Severity::Warning => format!("certificate expires on {expiry}"),
            Severity::Error => format!("certificate expired on {expiry}"),
        };
        let event = Event::new(EventKind::Certificate, subject, message);
        let event = event.in_namespace(*owners.get(subject)?);
        Some(event.with_severity(state.severity).unique())
    };
    known.iter().filter_map(event).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_in_the_life_of_a_certificate_is_one_event() {
        let mut known = Known::new();
        let mut step = |not_after: u64, now| {
            let certificate = CertificateUse {
                warn_after: not_after - 100,
                not_after,
                ..CertificateUse::default()
            };
            let events = changes(&mut known, &[certificate], now);
            events.iter().map(|it| it.severity).collect::<Vec<_>>()
        };
        assert_eq!(step(1_000, 0), []);
        assert_eq!(step(1_000, 950), [Severity::Warning]);
        assert_eq!(step(1_000, 960), []);
        assert_eq!(step(1_000, 1_001), [Severity::Error]);
        assert_eq!(step(9_000, 1_002), [Severity::Info]);
    }

    #[test]
    fn only_a_later_expiry_is_a_renewal() {
        let mut known = Known::new();
        let mut step = |not_after| {
            let certificate = CertificateUse {
                warn_after: not_after,
                not_after,
                ..CertificateUse::default()
            };
            changes(&mut known, &[certificate], 0)
                .pop()
                .map(|event| event.message)
        };
        assert_eq!(step(1_000), None);
        assert!(step(9_000).unwrap().starts_with("certificate renewed;"));
        assert!(step(5_000).unwrap().starts_with("certificate changed;"));
    }
}
