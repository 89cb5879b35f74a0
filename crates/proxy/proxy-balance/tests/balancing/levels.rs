//! Tests of spillover between priorities and zones.

use super::*;

/// Four endpoints of each of these priorities.
fn priorities(balance: Balance, priorities: &[u32]) -> Cluster {
    let mut cluster = cluster(balance, &vec![1; priorities.len() * 4]);
    for (index, endpoint) in Arc::make_mut(&mut cluster.endpoints).iter_mut().enumerate() {
        endpoint.priority = priorities[index / 4];
    }
    cluster
}

/// The percentage of 10,000 requests that each group of four endpoints gets.
fn groups(cluster: &Cluster, unhealthy: &[usize], zone: Option<&str>, keyed: bool) -> Vec<f64> {
    let endpoints = cluster.endpoints.len();
    let eligible = eligible_in(cluster, &view(unhealthy, endpoints), zone);
    let (mut balancer, mut rng) = (Balancer::new(cluster, 1), StdRng::seed_from_u64(2));
    let mut counts = vec![0.0; endpoints / 4];
    for number in 0..10_000_u64 {
        let context = PickContext {
            key: keyed.then(|| proxy_balance::hash(&number.to_le_bytes(), 0)),
            avoid: &[],
        };
        let pick = balancer.pick(&eligible, &|_| 0, &mut rng, context);
        counts[pick.expect("an endpoint is eligible") / 4] += 0.01;
    }
    counts
}

fn near(found: &[f64], expected: &[f64]) {
    let mut pairs = found.iter().zip(expected);
    assert!(
        pairs.all(|(found, expected)| (found - expected).abs() < 2.0),
        "{found:?} should be {expected:?}"
    );
}

#[test]
fn a_priority_overflows_when_it_is_not_healthy_enough() {
    for balance in ALL {
        let keyed = matches!(balance, Balance::RingHash | Balance::Maglev);
        // The priorities have gaps and are not in list order.
        let cluster = priorities(balance, &[7, 2]);
        let groups = |unhealthy: &[usize]| groups(&cluster, unhealthy, None, keyed);
        near(&groups(&[]), &[0.0, 100.0]);
        near(&groups(&[4]), &[0.0, 100.0]);
        near(&groups(&[4, 5]), &[30.0, 70.0]);
        near(&groups(&[4, 5, 6]), &[65.0, 35.0]);
        near(&groups(&[4, 5, 6, 7]), &[100.0, 0.0]);
        near(&groups(&[0, 1, 2, 3]), &[0.0, 100.0]);
    }
}

#[test]
fn a_key_that_does_not_overflow_stays() {
    let cluster = priorities(Balance::RingHash, &[0, 1]);
    let home = |unhealthy: &[usize], number: u64| {
        let eligible = eligible_in(&cluster, &view(unhealthy, 8), None);
        let context = PickContext {
            key: Some(proxy_balance::hash(&number.to_le_bytes(), 0)),
            avoid: &[],
        };
        let mut rng = StdRng::seed_from_u64(0);
        Balancer::new(&cluster, 0).pick(&eligible, &|_| 0, &mut rng, context)
    };
    for number in 0..300 {
        let (before, after) = (home(&[], number), home(&[0, 1], number));
        let before = before.expect("all are healthy");
        let stays = after == Some(before);
        let overflows = after >= Some(4);
        assert!(stays || overflows || before < 2, "{before:?} {after:?}");
    }
}

#[test]
fn panic_mode_needs_insufficient_capacity_across_all_levels() {
    let cluster = priorities(Balance::Random, &[0, 1]);
    let all: Vec<usize> = (0..8).collect();
    let eligible = |unhealthy: &[usize]| eligible_in(&cluster, &view(unhealthy, 8), None);
    // 35 and 100 percent: enough.
    let enough = eligible(&[0, 1, 2]);
    assert!(!enough.is_panic());
    assert_eq!(enough.indices().collect::<Vec<_>>(), [3, 4, 5, 6, 7]);
    // 35 and 35 percent.
    let scarce = eligible(&[0, 1, 2, 4, 5, 6]);
    assert!(scarce.is_panic());
    assert_eq!(scarce.indices().collect::<Vec<_>>(), all);
}

#[test]
fn the_local_zone_is_preferred_while_it_is_healthy_enough() {
    let mut cluster = priorities(Balance::LeastRequest, &[0, 0]);
    for (index, endpoint) in Arc::make_mut(&mut cluster.endpoints).iter_mut().enumerate() {
        endpoint.zone = Some(["a", "b"][index / 4].into());
    }
    let of = |cluster: &Cluster, unhealthy: &[usize], zone| groups(cluster, unhealthy, zone, false);
    near(&of(&cluster, &[], Some("b")), &[50.0, 50.0]);
    cluster.prefer_zone = true;
    near(&of(&cluster, &[], Some("b")), &[0.0, 100.0]);
    near(&of(&cluster, &[], Some("a")), &[100.0, 0.0]);
    near(&of(&cluster, &[4, 5], Some("b")), &[30.0, 70.0]);
    near(&of(&cluster, &[4, 5, 6, 7], Some("b")), &[100.0, 0.0]);
    // No endpoint is in the local zone, so none is preferred.
    near(&of(&cluster, &[], Some("c")), &[50.0, 50.0]);
    near(&of(&cluster, &[], None), &[50.0, 50.0]);
}

#[test]
fn a_retry_moves_to_the_next_level_when_all_endpoints_were_tried() {
    let cluster = priorities(Balance::RoundRobin, &[0, 1]);
    let (mut balancer, mut rng) = (Balancer::new(&cluster, 0), StdRng::seed_from_u64(0));
    let eligible = eligible(&cluster);
    let pick = balancer.pick(&eligible, &|_| 0, &mut rng, avoiding(&[0, 1, 2, 3]));
    assert!(pick >= Some(4), "{pick:?}");
}
