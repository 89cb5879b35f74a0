//! Turns a node's counters into the flows that a stage is judged by.

use std::collections::BTreeMap;

use mesh_report::report::{self, CallTraffic, Counters, LATENCY_BOUNDS_MICROS, Report, Traffic};
use node_config::staging::series;
use proxy_config::ConfigSet;
use rollout::{Counts, Flow, Interval, Latency, Series};

/// A request that is in flight for longer than this is old. It is one of the histogram's bounds.
const OLD_MICROS: u64 = 2_500_000;

/// What a node counted while it ran `config`.
pub(super) fn interval(counted: &Counters, config: &ConfigSet) -> Interval {
    let mut interval = Interval {
        span_ms: counted.span_ms,
        ..Interval::default()
    };
    for report::Flow { key, traffic, .. } in &counted.flows {
        let Some(flow) = series::flow(config, key) else {
            continue;
        };
        interval.count(&flow, &counts(traffic, counted.has_outcomes));
        let errors = traffic.outcomes.failed_handshakes;
        let requests = traffic.outcomes.handshakes.saturating_add(errors);
        let handshakes = Flow::at(Series::Handshakes(key.listener.to_string()));
        interval.count(
            &handshakes,
            &Counts {
                requests,
                errors,
                ..Counts::default()
            },
        );
    }
    for call in &counted.calls {
        let counts = Counts {
            denied: call.denied,
            ..counts(&call.traffic, counted.has_outcomes)
        };
        interval.count(&call_flow(call), &counts);
    }
    for in_flight in &counted.in_flight {
        if let Some(flow) = series::flow(config, &in_flight.key) {
            let (waiting, streaming) = (old(&in_flight.waiting), old(&in_flight.streaming));
            interval.count(
                &flow,
                &Counts {
                    waiting,
                    streaming,
                    ..Counts::default()
                },
            );
        }
    }
    interval
}

/// What each instance has served between two reports, unless the node is older than 0.4.
pub(super) fn served(
    report: &Report,
    earlier: &Report,
    config: &ConfigSet,
) -> Option<BTreeMap<String, Interval>> {
    let (earlier, none) = (&earlier.instances.as_ref()?.served, Counters::default());
    let mut all = BTreeMap::new();
    for (id, now) in &report.instances.as_ref()?.served {
        let mut served = interval(&now.since(earlier.get(id).unwrap_or(&none)), config);
        for call in &now.calls {
            // A call is among the requests from its start, and among the outcomes from its end.
            let waiting = call
                .traffic
                .requests
                .saturating_sub(call.traffic.outcomes.total());
            served.count(
                &call_flow(call),
                &Counts {
                    waiting,
                    ..Counts::default()
                },
            );
        }
        all.insert(id.clone(), served);
    }
    Some(all)
}

fn call_flow(call: &CallTraffic) -> Flow {
    let (caller, service) = (call.caller.to_string(), call.service.to_string());
    Flow::at(Series::Call { caller, service })
}

fn old(ages: &report::Latency) -> u64 {
    let first = LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound <= OLD_MICROS);
    sum(&ages.0[first..])
}

fn sum(counts: &[u64]) -> u64 {
    counts.iter().copied().fold(0, u64::saturating_add)
}

/// A node of 0.2 reports no outcomes.
fn counts(traffic: &Traffic, has_outcomes: bool) -> Counts {
    let bounds = LATENCY_BOUNDS_MICROS.map(|micros| micros as f64 / 1000.0);
    let bounds = bounds.into_iter().chain([f64::INFINITY]);
    let latency = Latency::from_buckets(bounds.zip(traffic.latency.0));
    if !has_outcomes {
        return Counts {
            requests: traffic.requests,
            errors: traffic.errors,
            client_errors: traffic.client_errors,
            latency,
            ..Counts::default()
        };
    }
    let it = &traffic.outcomes;
    // One UDP session can last for ever, so each datagram counts as one.
    let requests = match it.datagrams {
        0 => sum(&[it.total(), it.rejected_connections]),
        datagrams => datagrams.max(sum(&[it.errors, it.client_errors])),
    };
    Counts {
        requests,
        errors: sum(&[it.errors, it.cut_short]),
        cut_short: it.cut_short,
        client_errors: sum(&[it.client_errors, it.abandoned, it.rejected_connections]),
        abandoned: it.abandoned,
        denied: it.remote_denials,
        redirects: it.redirects,
        sessions: it.sessions.max(it.datagrams),
        datagrams: it.datagrams,
        replied: it.replied.max(it.datagram_replies),
        expired: it.expired,
        latency,
        ..Counts::default()
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::report::InFlight;
    use proxy_config::parse_documents;

    use super::*;

    #[test]
    fn handshakes_and_old_requests_are_counted_apart_from_responses() {
        let listener = "{kind: Listener, name: web, bind: ':80', protocol: http}";
        let config = ConfigSet::from_iter(parse_documents("test", listener).unwrap());
        let mut flow = report::Flow::default();
        flow.key.listener = "web".into();
        (flow.traffic.requests, flow.traffic.client_errors) = (3, 3);
        (
            flow.traffic.outcomes.handshakes,
            flow.traffic.outcomes.failed_handshakes,
        ) = (1, 3);
        let mut in_flight = InFlight {
            key: flow.key.clone(),
            ..InFlight::default()
        };
        in_flight.waiting.0[10..12].copy_from_slice(&[5, 2]);
        let counted = Counters {
            flows: vec![flow],
            in_flight: vec![in_flight],
            has_outcomes: true,
            ..Counters::default()
        };

        let flows = interval(&counted, &config).flows;
        let handshakes = flows[&Flow::at(Series::Handshakes("web".into()))];
        assert_eq!((handshakes.requests, handshakes.errors), (4, 3));
        let requests = flows[&Flow::at(Series::Listener("web".into()))];
        assert_eq!((requests.client_errors, requests.waiting), (0, 2));
    }
}
