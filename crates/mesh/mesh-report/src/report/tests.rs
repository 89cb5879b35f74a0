//! Tests of differences, sums and quantiles, and of reading reports from other versions.

use std::time::Duration;

use proptest::prelude::*;

use super::*;

fn traffic(requests: u64) -> Traffic {
    Traffic {
        requests,
        errors: requests / 2,
        ..Traffic::default()
    }
}

/// A reading with a flow and an endpoint for each of `requests` that is not 0.
fn reading(span_ms: u64, requests: &[u64]) -> Counters {
    let mut counters = Counters {
        span_ms,
        ..Counters::default()
    };
    for (series, &requests) in (0..).zip(requests).filter(|(_, count)| **count > 0) {
        let key = FlowKey {
            listener: format!("l{series}").into(),
            ..FlowKey::default()
        };
        let traffic = traffic(requests);
        counters.total.add(&traffic);
        counters.endpoints.push(EndpointTraffic {
            address: key.listener.clone(),
            requests,
            ..EndpointTraffic::default()
        });
        counters.flows.push(Flow {
            key,
            series,
            traffic,
        });
    }
    counters
}

proptest! {
    #[test]
    fn the_differences_between_readings_add_up_to_the_last(
        steps in prop::collection::vec(prop::array::uniform3(0..5_u64), 1..8),
    ) {
        let (mut counts, mut previous, mut differences) = ([0; 3], Counters::default(), Vec::new());
        for step in steps {
            counts = std::array::from_fn(|index| counts[index] + step[index]);
            let now = reading(0, &counts);
            let difference = now.since(&previous);
            prop_assert_eq!(difference.flows.len(), step.iter().filter(|it| **it > 0).count());
            differences.push(difference);
            previous = now;
        }
        prop_assert_eq!(Counters::sum(&differences), Counters::sum([&previous]));
    }

    #[test]
    fn quantiles_never_decrease(counts in any::<[u64; 14]>(), low in 0.0..1.0, high in 0.0..1.0) {
        let quantile = |quantile| Latency(counts).quantile(quantile);
        prop_assert!(quantile(f64::min(low, high)) <= quantile(f64::max(low, high)));
    }
}

#[test]
fn a_quantile_is_interpolated_within_its_bucket() {
    let mut latency = Latency::default();
    assert_eq!(latency.quantile(0.5), None);
    latency.0[3] = 10;
    assert_eq!(latency.quantile(0.5), Some(Duration::from_micros(7_500)));
    latency.0[13] = 10;
    assert_eq!(latency.quantile(0.99), Some(Duration::from_secs(10)));
}

#[test]
fn the_recorder_keeps_a_bounded_history_and_covers_the_requested_window() {
    let mut recorder = Recorder::default();
    for step in 1..=200 {
        recorder.record(step * 5000 + 3, reading(step * 5000, &[step * 10]));
    }
    let timeline = recorder.timeline();
    assert_eq!(timeline.len(), POINTS_MAX);
    assert_eq!(timeline[POINTS_MAX - 1].time_ms, 1_000_000);
    assert!(timeline.iter().all(|point| point.traffic == traffic(10)));

    let now = reading(1_002_000, &[2004]);
    for (window_secs, span_ms) in [(1, 2_000), (7, 7_000), (10, 12_000), (999, 62_000)] {
        let recent = recorder.recent(&now, Duration::from_secs(window_secs));
        assert_eq!(recent.span_ms, span_ms);
        assert_eq!(recent.per_second(recent.flows[0].traffic.requests), 2.0);
    }

    let mut mesh = MeshTimeline::default();
    for (incarnation, points) in [(1, &timeline[..]), (2, &timeline[170..])] {
        let report = Report {
            incarnation,
            timeline: points.to_vec(),
            ..Report::default()
        };
        mesh.add(&report, 995_000);
    }
    let merged = mesh.points(995_000);
    assert_eq!(merged.len(), POINTS_MAX - 1, "one point is in the future");
    assert_eq!(merged.last().unwrap().traffic, traffic(20));

    recorder.record(500_000, now);
    assert_eq!(recorder.timeline().last().unwrap().time_ms, 500_000);
}

#[test]
fn a_restart_has_no_difference_and_extreme_counts_saturate() {
    let report = |incarnation| Report {
        incarnation,
        counters: reading(u64::MAX, &[u64::MAX, u64::MAX]),
        ..Report::default()
    };
    assert_eq!(report(2).traffic_since(&report(1)), None);
    let sum = Counters::sum([&report(1).counters, &report(2).counters]);
    assert_eq!(sum.flows[0].traffic.requests, u64::MAX);
}

#[test]
fn a_report_of_a_newer_version_can_be_read() {
    let text = r#"{"new": 1, "endpoints": {"a/b": [{"address": "x", "health": "degraded"}]}}"#;
    let report: Report = serde_json::from_str(text).unwrap();
    assert_eq!(report.endpoints["a/b"][0].health, Health::Unknown);
}

#[test]
fn the_outcomes_of_an_older_version_are_unknown_also_in_a_sum() {
    let read = |text| serde_json::from_str::<Counters>(text).unwrap();
    let old = read(r#"{"total": {"requests": 3}}"#);
    let new = read(r#"{"has_outcomes": true}"#);
    assert!(new.since(&new).has_outcomes && Counters::sum([&new, &new]).has_outcomes);
    assert!(!old.has_outcomes && !Counters::sum([&old, &new]).has_outcomes);
}

#[test]
fn handshakes_alone_are_no_flow_in_the_recent_traffic() {
    let mut now = reading(1000, &[1, 1]);
    now.flows[0].traffic.requests = 0;
    now.flows[0].traffic.outcomes.handshakes = 1;
    assert_eq!(Recorder::default().recent(&now, WINDOW_MAX).flows.len(), 1);
}
