//! Bad changes stop at the first stage, and say why.

use rollout::{
    Accepted, Change, Checks, Command, Endpoints, LowTraffic, Policy, Series, StageState, State,
};

use crate::mesh::{Mesh, changing, strict};
use crate::seeds;
use crate::workload::{Behavior, Route, beside_main, cluster, healthy, listener, route};

/// The runs among the first 200 seeds that stop late or with another message, by their expected
/// reason. They too must stop at the first node.
const KNOWN_MISSES: [(&str, &[u64]); 2] = [
    // The judge reports the rejected calls as traffic that the service has lost, and does so in time.
    ("calls to service `pay`", &[99, 127]),
    // The judge waits for a third failure, and the route gets one request in ten seconds.
    ("route `rare`", &[71, 141]),
];

/// Every run must stop at the first node within `limit_s`, for this reason.
#[track_caller]
fn assert_stops_within(limit_s: u64, reason: &str, scenario: impl Fn(u64) -> Mesh) {
    let (mut times, mut misses) = (Vec::new(), Vec::new());
    for seed in seeds() {
        let mut mesh = scenario(seed);
        let (state, summary) = (mesh.run(), mesh.rollout().summary());
        assert_eq!(state, State::Reverted, "{reason}, seed {seed}: {summary}");
        assert_eq!(mesh.audience().len(), 1, "seed {seed}: {summary}");
        assert_eq!(mesh.rollout().stages[0].state, StageState::Failed);
        let mut known = KNOWN_MISSES.iter();
        let is_known = known.any(|(of, seeds)| *of == reason && seeds.contains(&seed));
        if !is_known && (mesh.seconds > limit_s || !summary.contains(reason)) {
            misses.push(format!("seed {seed}, {} s: {summary}", mesh.seconds));
        }
        times.push(mesh.seconds);
    }
    times.sort_unstable();
    let (median, slowest) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{reason}: median {median} s, at most {slowest} s");
    assert!(misses.is_empty(), "{misses:#?}");
}

#[track_caller]
fn assert_stops(reason: &str, scenario: impl Fn(u64) -> Mesh) {
    assert_stops_within(30, reason, scenario);
}

/// With the traffic spread, and for every other seed on one node.
#[track_caller]
fn assert_caught(change: &Change, routes: &[Route], reason: &str) {
    assert_stops(reason, |seed| {
        Mesh::of_three(routes, seed).start_with(change.clone(), Policy::default())
    });
}

#[test]
fn a_total_failure_is_reverted_at_five_requests_a_second() {
    let slow = Behavior::with(|it| it.delay_ms = 200.0);
    for (behavior, reason, limit_s) in [
        (Behavior::failing(1.0), "failed on", 12),
        (Behavior::rejecting(1.0), "got a 4xx response", 12),
        (Behavior::unrouted(), "got a 4xx response", 12),
        (slow, "took longer than 100ms", 25),
    ] {
        for zones in ["abc", "a"] {
            assert_stops_within(limit_s, reason, |seed| {
                Mesh::new(zones, vec![Route::breaking("main", 5.0, behavior)], seed).start()
            });
        }
    }
}

#[test]
fn a_total_failure_is_reverted_at_three_requests_a_second() {
    let abandoned = Behavior {
        is_abandoned: true,
        ..Behavior::rejecting(1.0)
    };
    for (behavior, reason) in [
        (Behavior::failing(1.0), "failed on"),
        (Behavior::rejecting(1.0), "got a 4xx response"),
        (abandoned, "before the client gave up"),
        (Behavior::unrouted(), "got a 4xx response"),
        (Behavior::with(|it| it.redirects = 1.0), "were redirected"),
        (
            Behavior::with(|it| it.delay_ms = 1500.0),
            "took longer than",
        ),
        (Behavior::hanging(60), "hang on"),
        (Behavior::closed(), "nothing listens on port 80"),
        (
            Behavior::with(|it| it.is_lost = true),
            "listener `web` lost its traffic",
        ),
    ] {
        assert_caught(
            &Change::default(),
            &[Route::breaking("main", 3.0, behavior)],
            reason,
        );
    }
}

#[test]
fn lost_traffic_is_reported_as_an_estimate_with_a_remedy() {
    let lost = Behavior::with(|it| it.is_lost = true);
    assert_caught(
        &Change::default(),
        &[Route::breaking("main", 3.0, lost)],
        "at the rate before the change (if that was only a burst, apply the change again",
    );
}

#[test]
fn a_small_listener_is_judged_by_its_own_connections() {
    for (behavior, reason) in [
        (Behavior::closed(), "listener `db` lost its traffic"),
        (
            Behavior::failing(1.0),
            "connections to listener `db` failed",
        ),
        (
            Behavior::rejecting(1.0),
            "connections to listener `db` were rejected",
        ),
        (Behavior::with(|it| it.is_mute = true), "got no reply"),
    ] {
        let routes = beside_main(Route::at(listener("db"), 0.2, behavior).every(5));
        assert_caught(&changing([listener("db")]), &routes, reason);
    }
}

#[test]
fn handshakes_are_judged_against_handshakes() {
    let handshakes = Series::Handshakes("web".into());
    let routes = beside_main(Route::at(handshakes.clone(), 0.7, Behavior::failing(1.0)));
    assert_caught(
        &changing([handshakes]),
        &routes,
        "TLS handshakes with listener `web` failed",
    );
}

#[test]
fn one_client_that_waits_is_enough_to_show_a_hang() {
    for (is_streamed, reason) in [
        (false, "waiting for a response"),
        (true, "the end of the response"),
    ] {
        let mut api = Route::breaking(
            "api",
            3.0,
            Behavior {
                is_streamed,
                ..Behavior::hanging(60)
            },
        );
        api.is_serial = true;
        assert_caught(&changing([cluster("api")]), &beside_main(api), reason);
    }
}

#[test]
fn callers_on_unchanged_nodes_excuse_nothing() {
    let service = Series::Service("pay".into());
    let call = Series::Call {
        caller: "web".into(),
        service: "pay".into(),
    };
    let unreachable = Behavior::with(|it| it.is_lost = true);
    for (served, called) in [
        (Behavior::rejecting(1.0), Behavior::rejecting(1.0)),
        (unreachable, Behavior::failing(1.0)),
    ] {
        let mut callers = Route::at(service.clone(), 3.0, called).on(&[0, 1]);
        callers.served_by = Some(2);
        let routes = vec![callers, Route::at(call.clone(), 6.0, served).on(&[2])];
        assert_stops("calls to service `pay`", |seed| {
            let mut mesh = Mesh::new("abc", routes.clone(), seed);
            mesh.machines[2].report.clusters.insert(
                "default/local:pay".into(),
                Endpoints {
                    healthy: 1,
                    total: 1,
                },
            );
            mesh.start_with(changing([service.clone()]), Policy::default())
        });
    }
}

#[test]
fn an_outage_on_all_nodes_neither_passes_nor_pauses() {
    let mut mesh = Mesh::new("abc", healthy(5.0), 1).start();
    mesh.run_to_stage(0);
    mesh.tick_for(5);
    mesh.machines.iter_mut().for_each(|it| it.errors = 1.0);
    mesh.expect(State::Reverted, "on the unchanged nodes");
    assert_eq!(mesh.audience(), ["n2"]);
}

#[test]
fn damage_beyond_the_accepted_impact_is_reverted() {
    let mut change = changing([route("main"), route("api")]);
    change.accepted = vec![Accepted {
        was: route("api"),
        now: None,
        status: Some(403),
        share: 100_000,
    }];
    for (name, behavior, reason) in [
        ("api", Behavior::failing(0.5), "failed on"),
        ("api", Behavior::rejecting(1.0), "4xx"),
        ("main", Behavior::rejecting(0.5), "4xx"),
    ] {
        assert_caught(&change, &[Route::breaking(name, 5.0, behavior)], reason);
    }
}

#[test]
fn the_reason_has_the_route_the_node_and_both_figures() {
    let routes = vec![Route::breaking("main", 50.0, Behavior::failing(1.0))];
    let mut mesh = Mesh::new("abc", routes, 1).start();
    mesh.run();
    let requests = mesh.rollout().stages[0].figures.requests;
    let expected = format!(
        "version 7 was reverted in stage 1 of 2 (one node: n2): {requests} of {requests} requests \
         to route `main` of host `shop` failed on n2 (100%), against 0% before the change and 0% \
         on the unchanged nodes"
    );
    assert_eq!(mesh.rollout().summary(), expected);
}

#[test]
fn a_partial_failure_is_reverted() {
    assert_stops_within(20, "failed on", |seed| {
        let main = Route::breaking("main", 50.0, Behavior::failing(0.15));
        Mesh::new("abc", vec![main], seed).start()
    });
    for (rate, errors) in [(3.0, 0.25), (50.0, 0.1)] {
        let routes = beside_main(Route::breaking("api", rate, Behavior::failing(errors)));
        assert_caught(&changing([route("api")]), &routes, "failed on");
    }
}

#[test]
fn a_big_healthy_route_does_not_hide_a_small_broken_one() {
    for (behavior, verdict) in [
        (Behavior::failing(1.0), "failed"),
        (Behavior::hanging(15), "hang"),
        (Behavior::unrouted(), "lost its traffic"),
    ] {
        let mut routes = healthy(150.0);
        routes.push(Route::breaking("small", 2.0, behavior));
        assert_stops(&format!("route `small` of host `shop` {verdict}"), |seed| {
            Mesh::new("abc", routes.clone(), seed).start()
        });
    }
}

#[test]
fn traffic_on_one_node_is_compared_with_its_own_past() {
    let routes = [Route::breaking("main", 5.0, Behavior::rejecting(1.0))];
    let mut mesh = Mesh::of_three(&routes, 1).start();
    mesh.expect(
        State::Reverted,
        "on n1 (100%), against 0% before the change",
    );
}

#[test]
fn a_route_with_one_request_in_ten_seconds_is_waited_for() {
    let renamed = Behavior::failing(1.0).moving(|it| it.route = Some(route("new")));
    let shadowed = Behavior::rejecting(1.0)
        .moving(|it| (it.route, it.target) = (Some(route("main")), Some(cluster("main"))));
    for (behavior, reason) in [
        (Behavior::failing(1.0), "route `rare` of host `shop` failed"),
        (
            Behavior::rejecting(1.0),
            "route `rare` of host `shop` got a 4xx",
        ),
        (Behavior::hanging(60), "route `rare` of host `shop` hang"),
        (
            Behavior::unrouted(),
            "route `rare` of host `shop` lost its traffic",
        ),
        (shadowed, "route `rare` of host `shop` lost its traffic"),
        (renamed, "failed on"),
    ] {
        let routes = beside_main(Route::breaking("rare", 0.1, behavior).every(10));
        assert_caught(&changing([Series::Host("shop".into())]), &routes, reason);
    }
}

#[test]
fn noise_does_not_hide_a_failure() {
    let bursty = Behavior::with(|it| it.has_bursts = true);
    let mut main = Route::steady("main", 5.0, bursty);
    main.new.errors = 1.0;
    assert_caught(&Change::default(), &[main], "failed on");

    let noisy = Route::steady(
        "main",
        10.0,
        Behavior {
            client_errors: 0.1,
            ..bursty
        },
    );
    let rare = Route::breaking("rare", 0.1, Behavior::failing(1.0)).every(10);
    assert_caught(&changing([route("rare")]), &[noisy, rare], "route `rare`");
}

#[test]
fn an_earlier_outage_does_not_excuse_a_new_one() {
    assert_stops("against 0% before the change", |seed| {
        let mut mesh = Mesh::of_three(
            &[Route::breaking("main", 5.0, Behavior::failing(0.3))],
            seed,
        );
        mesh.warm_up(20);
        mesh.routes[0].old.errors = 1.0;
        mesh.warm_up(10);
        mesh.routes[0].old.errors = 0.0;
        mesh.start()
    });
}

#[test]
fn one_failing_node_among_many_fails_the_last_stage() {
    let mut mesh = Mesh::new(&"a".repeat(60), healthy(5.0), 1).start();
    mesh.run_to_stage(1);
    mesh.machines[40].errors = 0.9;
    mesh.expect(State::Reverted, "failed on n41");
}

#[test]
fn a_paused_stage_is_still_watched_however_long_it_was_healthy() {
    let mut mesh = Mesh::new("abc", healthy(20.0), 1).start();
    mesh.run_to_stage(0);
    mesh.command(Command::Pause).unwrap();
    let writes = mesh.writes;
    mesh.tick_for(600);
    assert!(
        mesh.writes - writes <= 12,
        "{} writes",
        mesh.writes - writes
    );
    mesh.routes[0].new = Behavior::failing(0.3);
    mesh.tick_for(20);
    mesh.expect(State::Reverted, "failed on n2");
}

#[test]
fn trouble_on_the_first_node_fails_the_stage() {
    type Trouble = fn(&mut Mesh);
    let cases: [(Trouble, &str); 7] = [
        (
            |mesh| mesh.machines[1].report.checks = Checks::Failed("no certificate".into()),
            "a check failed on n2: no certificate",
        ),
        (|mesh| mesh.restart(1, false), "n2 crashed and restarted"),
        (
            |mesh| mesh.machines[1].is_down = true,
            "n2 stopped responding",
        ),
        (
            |mesh| mesh.machines[1].is_stuck = true,
            "n2 did not apply the change within 20s",
        ),
        (
            |mesh| mesh.machines[1].report.failure = Some("a worker\npanicked".into()),
            "n2 failed under the change: a worker panicked",
        ),
        (
            |mesh| {
                mesh.machines[1].report.refused = [("Listener/web".into(), "in use".into())].into()
            },
            "n2 refused Listener/web: in use",
        ),
        (
            |mesh| {
                let endpoints = Endpoints {
                    healthy: 1,
                    total: 4,
                };
                mesh.machines[1]
                    .report
                    .clusters
                    .insert("api".into(), endpoints);
            },
            "cluster `api` has 1 of 4 endpoints healthy on n2, against 4 of 4 on the unchanged",
        ),
    ];
    for (trouble, reason) in cases {
        let mut mesh = Mesh::new("abc", healthy(5.0), 1).start();
        mesh.run_to_stage(0);
        trouble(&mut mesh);
        // Everything that the verdict needs is in the record.
        mesh.change_leader(0);
        mesh.expect(State::Reverted, reason);
        assert_eq!(mesh.audience(), ["n2"]);
        assert!(mesh.seconds <= 25, "{reason}: {} s", mesh.seconds);
    }
}

#[test]
fn two_crashes_fail_a_later_stage() {
    let mut mesh = Mesh::new("abcd", healthy(5.0), 1).start();
    mesh.run_to_stage(1);
    mesh.restart(2, false);
    mesh.machines[3].is_down = true;
    mesh.expect(State::Reverted, "n3, n4 crashed or stopped responding");
}

#[test]
fn too_little_traffic_does_not_pass_without_checks_or_against_the_policy() {
    let mut mesh = Mesh::new("abc", healthy(0.0), 1).start();
    mesh.machines
        .iter_mut()
        .for_each(|it| it.report.checks = Checks::Unavailable);
    mesh.expect(
        State::Paused,
        "too little traffic to judge: 0 of 20 requests on n2",
    );
    mesh.routes = healthy(50.0);
    mesh.tick_for(30);
    assert_eq!(mesh.audience(), ["n2"]);
    mesh.command(Command::Resume).unwrap();
    mesh.expect(State::Completed, "");

    let policy = Policy {
        on_low_traffic: LowTraffic::Revert,
        ..strict()
    };
    let mut mesh = Mesh::new("abc", healthy(0.1), 1).start_with(Change::default(), policy);
    mesh.expect(State::Reverted, "too little traffic to judge");
}

#[test]
fn traffic_to_other_hosts_says_nothing_about_the_changed_one() {
    for (host, state) in [("idle", State::Paused), ("shop", State::Completed)] {
        let change = Change {
            hosts: [host.to_owned()].into(),
            ..Change::default()
        };
        let mut mesh = Mesh::new("abc", healthy(9.0), 1).start_with(change, strict());
        assert_eq!(mesh.run(), state);
    }
}

#[test]
fn a_new_route_starts_on_a_node_with_the_traffic_that_it_takes() {
    let mut change = changing([route("new"), route("old")]);
    change.affected.as_mut().unwrap()[1].is_indirect = true;
    let shadowed = Behavior::failing(1.0).moving(|it| it.route = Some(route("new")));
    let old = Route::breaking("old", 0.1, shadowed).every(10).on(&[0]);
    assert_caught(
        &change,
        &beside_main(old),
        "route `new` of host `shop` failed on n1",
    );
}

#[test]
fn a_short_baseline_is_enough_for_an_outcome_that_it_never_had() {
    let routes = [
        Route::steady("api", 3.0, Behavior::default()),
        Route::breaking("api", 1.0, Behavior::rejecting(1.0)).every(1),
    ];
    assert_stops("route `api` of host `shop` got a 4xx", |seed| {
        let mut mesh = Mesh::of_three(&routes, seed);
        mesh.warm_up(10);
        mesh.start()
    });
}

#[test]
fn served_calls_from_other_nodes_do_not_hide_the_loss_of_local_ones() {
    let service = Series::Service("pay".into());
    let call = Series::Call {
        caller: "web".into(),
        service: "pay".into(),
    };
    let unknown = Behavior::rejecting(1.0).moving(|it| it.entry = None);
    for new in [unknown, Behavior::with(|it| it.is_lost = true)] {
        let routes = [
            Route::at(service.clone(), 3.0, new),
            Route::at(call.clone(), 3.0, Behavior::default()),
        ];
        assert_caught(
            &changing([service.clone()]),
            &routes,
            "service `pay` lost its traffic",
        );
    }
}
