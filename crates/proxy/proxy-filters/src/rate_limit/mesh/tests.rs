//! The accuracy of mesh-wide limits, and what failures do to it, in simulation.
//!
//! `SKEIN_SEEDS=N` runs each scenario N times, and `--nocapture` prints the ranges.

use std::ops::RangeInclusive;

use rand::RngExt as _;

use super::simulation::{LAN, LOSSY, Mesh, Network, REPORT_BYTES, STEP};
use super::*;

/// The fraction of the load that a node gets at a time.
type Split = fn(usize, u64) -> f64;

const SPLITS: [(&str, Split); 4] = [
    ("one node", |node, _| [1.0, 0.0, 0.0][node]),
    ("80/15/5", |node, _| [0.8, 0.15, 0.05][node]),
    ("even", |_, _| 1.0 / 3.0),
    ("moving", |node, time| {
        f64::from(time / 2000 % 3 == node as u64)
    }),
];

fn rate(requests: u32, seconds: u64) -> Rate {
    Rate::new(requests, Duration::from_secs(seconds), requests)
}

/// Asserts that `scenario` returns a value in `expected` for each seed.
#[track_caller]
fn check(name: &str, expected: RangeInclusive<u32>, scenario: impl Fn(u64) -> u32) {
    let seeds = std::env::var("SKEIN_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    let results: Vec<u32> = (0..seeds).map(scenario).collect();
    let (min, max) = (results.iter().min().unwrap(), results.iter().max().unwrap());
    println!("{name}: {min} to {max}");
    assert!(
        expected.contains(min) && expected.contains(max),
        "{name}: {results:?} is not within {expected:?}"
    );
}

/// Sends `count` requests for one key, `pause` apart, and returns how many were admitted.
fn send(mesh: &mut Mesh, nodes: &[usize], count: usize, pause: u64) -> u32 {
    let mut admitted = 0;
    for node in nodes.iter().cycle().take(count) {
        admitted += u32::from(mesh.request(*node, 1));
        mesh.idle(pause);
    }
    admitted
}

#[test]
fn three_nodes_admit_within_ten_percent_from_a_cold_start() {
    for (network_name, network) in [("LAN", LAN), ("lossy", LOSSY)] {
        for (name, split) in SPLITS {
            for offered in [130.0, 2000.0] {
                let name = format!("{network_name}, {name}, {offered}/s");
                check(&name, 900..=1100, |seed| {
                    let mut mesh = Mesh::new(3, rate(100, 1), network, seed);
                    let load = |node, time| offered * split(node, time);
                    mesh.run(10_000, load).total()
                });
            }
        }
    }
}

#[test]
fn load_that_arrives_in_bunches_is_as_accurate() {
    check("300 at once each second", 900..=1100, |seed| {
        let mut mesh = Mesh::new(3, rate(100, 1), LAN, seed);
        let load = |_, time| if time % 1000 < 20 { 5000.0 } else { 0.0 };
        mesh.run(10_000, load).total()
    });
}

#[test]
fn other_rates_and_bursts_are_as_accurate() {
    let (_, split) = SPLITS[1];
    for (requests, burst) in [(10, 10), (100, 50), (2000, 2000)] {
        let (name, limit) = (format!("{requests}/s, burst {burst}"), requests * 10);
        check(&name, limit * 9 / 10..=limit * 11 / 10, |seed| {
            let rate = Rate::new(requests, Duration::from_secs(1), burst);
            let load = |node, time| 3.0 * f64::from(requests) * split(node, time);
            Mesh::new(3, rate, LAN, seed).run(10_000, load).total()
        });
    }
}

#[test]
fn sustained_load_gets_the_exact_rate_in_proportion_to_demand() {
    let (_, split) = SPLITS[1];
    let load = |node, time| 500.0 * split(node, time);
    check("sustained", 980..=1020, |seed| {
        let mut mesh = Mesh::new(3, rate(100, 1), LOSSY, seed);
        mesh.run(5000, load);
        let outcome = mesh.run(10_000, load);
        assert!((25..=80).contains(&outcome.admitted[2]), "{outcome:?}");
        outcome.total()
    });
}

#[test]
fn twelve_nodes_with_slow_gossip_admit_a_steady_rate() {
    let network = Network {
        interval: 275,
        ..LOSSY
    };
    check("12 nodes", 450..=550, |seed| {
        let mut mesh = Mesh::new(12, rate(100, 1), network, seed);
        mesh.run(7000, |_, _| 50.0);
        let seconds = [(); 5].map(|()| mesh.run(1000, |_, _| 50.0).total());
        assert!(
            seconds.iter().all(|it| (70..=130).contains(it)),
            "{seconds:?}"
        );
        seconds.iter().sum()
    });
}

#[test]
fn a_client_below_the_limit_is_never_rejected() {
    for (name, split) in SPLITS {
        check(&format!("rejected at 80/s, {name}"), 0..=0, |seed| {
            let mut mesh = Mesh::new(3, rate(100, 1), LOSSY, seed);
            let load = |node, time| 80.0 * split(node, time);
            mesh.run(10_000, load).rejected()
        });
    }
    // Bursts that go to another node each time.
    let mut mesh = Mesh::new(3, rate(100, 1), LAN, 0);
    for node in [0, 1, 2, 0, 0, 2] {
        assert_eq!(send(&mut mesh, &[node], 95, 0), 95);
        mesh.idle(1000);
    }
}

#[test]
fn a_client_that_slows_down_is_admitted_again() {
    check("rejected after slowing down", 0..=0, |seed| {
        let mut mesh = Mesh::new(3, rate(100, 1), LAN, seed);
        mesh.run(2000, |node, _| [5000.0, 0.0, 0.0][node]);
        let slow = |node: usize, _| [0.0, 30.0, 30.0][node];
        mesh.run(1000, slow);
        mesh.run(4000, slow).rejected()
    });
}

#[test]
fn five_requests_a_minute_hold_across_nodes() {
    for nodes in [&[0][..], &[0, 1, 2], &[0, 0, 0, 0, 1, 2]] {
        check(&format!("5 per 1m to {nodes:?}"), 5..=5, |seed| {
            let mut mesh = Mesh::new(3, rate(5, 60), Network { loss: 0.0, ..LAN }, seed);
            let admitted = send(&mut mesh, nodes, 30, 10);
            mesh.advance(12_000);
            assert_eq!(send(&mut mesh, nodes, 30, 10), 1);
            admitted
        });
    }
}

#[test]
fn simultaneous_bursts_are_paid_back() {
    let mut mesh = Mesh::new(3, rate(5, 60), LAN, 0);
    assert_eq!(send(&mut mesh, &[0, 1, 2], 30, 0), 15);
    mesh.idle(1000);
    mesh.advance(130_000);
    assert_eq!(send(&mut mesh, &[0, 1, 2], 3, 0), 0);
    mesh.advance(2000);
    assert_eq!(send(&mut mesh, &[0], 3, 0), 1);
}

#[test]
fn a_thousand_requests_an_hour_hold_across_nodes() {
    for (name, split) in SPLITS {
        check(&format!("1000 per 1h, {name}"), 1000..=1100, |seed| {
            let mut mesh = Mesh::new(3, rate(1000, 3600), LOSSY, seed);
            let load = |node, time| 250.0 * split(node, time);
            mesh.run(6000, load).total()
        });
    }
}

#[test]
fn each_side_of_a_partition_admits_the_limit_until_it_heals() {
    let mut mesh = Mesh::new(3, rate(100, 1), LAN, 0);
    let load = |_, _| 200.0;
    mesh.run(2000, load);
    mesh.set_side(2, 1);
    mesh.run(3000, load);
    let apart = mesh.run(3000, load).admitted;
    assert!((270..=330).contains(&(apart[0] + apart[1])), "{apart:?}");
    assert!((270..=330).contains(&apart[2]), "{apart:?}");
    mesh.set_side(2, 0);
    mesh.run(4000, load);
    let healed = mesh.run(3000, load);
    assert!((270..=330).contains(&healed.total()), "{healed:?}");
    assert!(healed.admitted.iter().all(|it| *it > 20), "{healed:?}");
}

#[test]
fn the_share_of_a_dead_node_goes_to_the_others() {
    check("after a node died", 450..=550, |seed| {
        let mut mesh = Mesh::new(3, rate(100, 1), LAN, seed);
        mesh.run(3000, |node, _| [2000.0, 100.0, 100.0][node]);
        mesh.set_side(0, 1);
        mesh.run(5000, |node, _| [0.0, 100.0, 100.0][node]).total()
    });
}

#[test]
fn a_node_that_missed_usage_learns_it_from_its_first_request() {
    let misses: [fn(&mut Mesh); 2] = [|mesh| mesh.restart(2), |mesh| mesh.set_side(2, 0)];
    for come_back in misses {
        let mut mesh = Mesh::new(3, rate(1000, 3600 * 24), LAN, 0);
        mesh.set_side(2, 1);
        assert_eq!(send(&mut mesh, &[0], 1001, 0), 1000);
        mesh.idle(3000);
        come_back(&mut mesh);
        assert_eq!(send(&mut mesh, &[2], 10, 400), 1);
        mesh.idle(3000);
        assert!((0..3).all(|node| mesh.report(node).is_empty()));
    }
}

#[test]
fn a_node_without_the_limit_takes_no_share() {
    let mut mesh = Mesh::new(3, rate(100, 1), LAN, 0);
    mesh.remove_limit(2);
    let outcome = mesh.run(10_000, |node, _| [300.0, 100.0, 0.0][node]);
    assert!((950..=1100).contains(&outcome.total()), "{outcome:?}");
    assert_eq!(mesh.report(2), "");
}

#[test]
fn a_flood_of_keys_neither_exceeds_the_budget_nor_hides_a_heavy_key() {
    let mut mesh = Mesh::new(2, rate(100, 3600), LAN, 0);
    let mut admitted = 0;
    for step in 0..1000 / STEP {
        for _ in 0..20 {
            let key = mesh.random.random();
            assert!(mesh.request(0, key));
        }
        admitted += u32::from(mesh.request(step as usize % 2, 1));
        mesh.advance(STEP);
        assert!(mesh.report(0).len() <= REPORT_BYTES);
    }
    assert!((100..=125).contains(&admitted), "{admitted}");
    assert!(mesh.report(0).len() > REPORT_BYTES * 3 / 4);
}
