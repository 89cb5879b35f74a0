//! The check that the election timeout suits the round trips between servers.

use std::collections::BTreeSet;

use super::check::{Check, failure_if};
use super::facts::{Facts, NodeFacts, Probe};
use super::ports;
use crate::problem::Code;
use crate::report::{DialTarget, Port};
use crate::view::Outcome;

/// The round trips that an election timeout must have time for, and should.
const ROUND_TRIPS_MIN: f64 = 5.0;
const ROUND_TRIPS_ADVISED: f64 = 10.0;
/// The advised timeout is a multiple of this, so that it varies little between runs.
const STEP_MS: f64 = 500.0;

/// The slowest measured link to one server.
struct Link<'a> {
    from: &'a str,
    to: &'a NodeFacts,
    round_trip_ms: f64,
    election_timeout_ms: u64,
}

pub(super) fn check(facts: &Facts) -> Check {
    let (mut check, dials) = (Check::new("links"), ports::results(&facts.nodes));
    let links = facts
        .servers()
        .filter_map(|(to, probe, _)| slowest_to(facts, &dials, to, probe));
    let links = Vec::from_iter(links);
    let slowest = links
        .iter()
        .max_by(|a, b| a.round_trip_ms.total_cmp(&b.round_trip_ms));
    let Some(slowest) = slowest else {
        return check.finish("there is no other server to measure");
    };
    let timeouts = BTreeSet::from_iter(facts.servers().map(|it| it.2.election_timeout_ms));
    let needed = (slowest.round_trip_ms * ROUND_TRIPS_ADVISED / STEP_MS).ceil() * STEP_MS;
    let advised = timeouts.iter().copied().fold(needed as u64, u64::max);
    let advice = format!("set --election-timeout {advised}ms on every server");
    for link in &links {
        let (from, round_trip, timeout) = (link.from, link.round_trip_ms, link.election_timeout_ms);
        if round_trip * ROUND_TRIPS_MIN > timeout as f64 {
            let message = format!(
                "a round trip from {from} takes {round_trip:.0} ms, and the election timeout is \
                 {timeout} ms"
            );
            let outcome = failure_if(round_trip >= timeout as f64);
            check.add(
                Code::SlowLink,
                outcome,
                Some(link.to),
                message,
                &format!("fix the link, or {advice}"),
            );
        }
    }
    if timeouts.len() > 1 {
        let message = "the servers have different election timeouts".to_owned();
        check.advise(Outcome::Warning, None, message, &advice);
    }
    let (from, time) = (slowest.from, slowest.round_trip_ms);
    check.finish(format!(
        "the slowest round trip from {from} to a server takes {time:.1} ms"
    ))
}

/// The measuring server has timed its own links. Other links between zones are timed by their dials.
fn slowest_to<'a>(
    facts: &'a Facts,
    dials: &ports::Results<'a>,
    to: &'a NodeFacts,
    probe: &Probe,
) -> Option<Link<'a>> {
    let measurer = facts.measured_from.as_str();
    if to.name == measurer {
        return None;
    }
    let mut link = Link {
        from: measurer,
        to,
        round_trip_ms: probe.round_trip.as_secs_f64() * 1000.0,
        election_timeout_ms: probe.vitals.store?.election_timeout_ms,
    };
    let target = DialTarget {
        port: Port::Peer,
        node: to.name.clone(),
    };
    for &(from, dial) in dials.get(&target).into_iter().flatten() {
        let time = dial.round_trip_ms.map_or(0.0, f64::from);
        if from.name != measurer && from.zone != to.zone && time > link.round_trip_ms {
            (link.from, link.round_trip_ms) = (from.name.as_str(), time);
        }
    }
    Some(link)
}
