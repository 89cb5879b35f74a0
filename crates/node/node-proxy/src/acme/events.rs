//! Derives events from changes of the records of managed certificates.

use std::collections::BTreeMap;

use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use node_trust::records::RecordSet;
use tls::date;

use crate::acme::record::{ISSUED, Issued, ORDERS, OrderState};

/// A certificate that has been valid for longer, in seconds, is new only to this node. CAs backdate
/// certificates by up to an hour.
const NEW_FOR_SECS: u64 = 2 * 3600;

/// The certificates that were issued, and the attempts that failed, between two sets of records.
pub fn order_outcomes(before: &RecordSet, after: &RecordSet, now: u64) -> Vec<Event> {
    let mut events = Vec::new();
    let issued: BTreeMap<_, _> = ISSUED.iter(before).collect();
    for (id, record) in ISSUED.iter(after) {
        if issued
            .get(&id)
            .is_none_or(|it| it.value["certificate"] != record.value["certificate"])
            && let Some(validity) = record.decode::<Issued>().map(|it| it.certificate.validity)
            && now.saturating_sub(validity.not_before) < NEW_FOR_SECS
        {
            let (issuer, expiry) = (&id.issuer, date(validity.not_after));
            let message = format!("has a new certificate from {issuer}; valid until {expiry}");
            events.push(Event::new(EventKind::Certificate, &id.host, message).unique());
        }
    }
    let orders: BTreeMap<_, _> = ORDERS.iter(before).collect();
    for (id, record) in ORDERS.iter(after) {
        let previous = orders.get(&id).and_then(|it| it.decode::<OrderState>());
        if let Some(order) = record.decode::<OrderState>()
            && order.failures > previous.map_or(0, |it| it.failures)
        {
            let (attempt, error) = (order.failures, &order.last_error);
            let message = format!("attempt {attempt} to obtain a certificate failed: {error}");
            let event = Event::new(EventKind::Certificate, &id.host, message);
            events.push(event.with_severity(Severity::Warning));
        }
    }
    events
}
