//! Tests of the hashing balancers: distribution by weight, and key stability.

use proxy_balance::hash;

use super::*;

const KEYS: usize = 20_000;

fn key(number: usize) -> u64 {
    hash(&number.to_le_bytes(), 0)
}

/// The endpoint that each key maps to.
fn assignments(cluster: &Cluster, view: &HealthView) -> Vec<usize> {
    let eligible = eligible_in(cluster, view, None);
    let (mut balancer, mut rng) = (Balancer::new(cluster, 0), StdRng::seed_from_u64(0));
    let target = |number| {
        let context = PickContext {
            key: Some(key(number)),
            avoid: &[],
        };
        balancer.pick(&eligible, &|_| 0, &mut rng, context)
    };
    let indices: Option<Vec<usize>> = (0..KEYS).map(target).collect();
    indices.expect("an endpoint is eligible")
}

fn healthy(cluster: &Cluster) -> Vec<usize> {
    assignments(cluster, &HealthView::default())
}

/// Each endpoint's share of the keys, relative to its share of the weight.
fn relative(indices: &[usize], weights: &[u32]) -> Vec<f64> {
    let total = f64::from(weights.iter().sum::<u32>());
    let share = |(index, weight): (usize, &u32)| {
        let got = indices.iter().filter(|target| **target == index).count() as f64;
        got / indices.len() as f64 * total / f64::from(*weight)
    };
    weights.iter().enumerate().map(share).collect()
}

/// The address that each key maps to.
fn addresses(cluster: &Cluster, assignments: &[usize]) -> Vec<SocketAddr> {
    let address = |index: &usize| cluster.endpoints[*index].address;
    assignments.iter().map(address).collect()
}

/// The fraction of keys that map to a different address.
fn moved(before: &[SocketAddr], after: &[SocketAddr]) -> f64 {
    let moved = (0..KEYS).filter(|key| before[*key] != after[*key]);
    moved.count() as f64 / KEYS as f64
}

/// The cluster without its endpoint at `index`.
fn without(cluster: &Cluster, index: usize) -> Cluster {
    let rest = cluster.endpoints.iter().enumerate();
    let rest = rest.filter(|(at, _)| *at != index).map(|(_, e)| e.clone());
    Cluster {
        endpoints: rest.collect(),
        ..self::cluster(cluster.balance, &[])
    }
}

#[test]
fn shares_follow_the_weights() {
    let mixed = [1, 2, 3, 4, 1, 1, 5, 8];
    for (balance, weights, tolerance) in [
        // A ring of 1024 to 2048 points is uneven, as in Envoy. The rest is sampling noise.
        (Balance::RingHash, &[1; 10][..], 0.35),
        (Balance::RingHash, &mixed, 0.35),
        (Balance::Maglev, &[1; 10], 0.1),
        (Balance::Maglev, &mixed, 0.15),
        (Balance::IpHash, &mixed, 0.15),
    ] {
        let shares = relative(&healthy(&cluster(balance, weights)), weights);
        let even = shares.iter().all(|share| (share - 1.0).abs() < tolerance);
        assert!(even, "{balance:?} {weights:?} {shares:?}");
    }
    let mut fine = cluster(Balance::RingHash, &[1; 10]);
    fine.minimum_ring_size = 65_536;
    let shares = relative(&healthy(&fine), &[1; 10]);
    let even = shares.iter().all(|share| (share - 1.0).abs() < 0.1);
    assert!(even, "a larger ring is more even: {shares:?}");
}

#[test]
fn only_the_keys_of_an_unhealthy_endpoint_move() {
    for balance in [Balance::RingHash, Balance::Maglev, Balance::IpHash] {
        let cluster = cluster(balance, &[1, 2, 1, 1, 3, 1, 1, 1]);
        let before = healthy(&cluster);
        for down in 0..8 {
            let after = assignments(&cluster, &view(&[down], 8));
            let mut spread = [0; 8];
            for (before, after) in before.iter().zip(&after) {
                if *before == down {
                    spread[*after] += 1;
                } else {
                    assert_eq!(before, after, "{balance:?}: {down} is down");
                }
            }
            assert_eq!(spread[down], 0);
            let takers = spread.iter().filter(|count| **count > 0).count();
            assert!(takers >= 6, "its keys spread: {balance:?} {spread:?}");
        }
    }
}

#[test]
fn few_keys_move_when_an_endpoint_is_added_or_removed() {
    for (balance, others_moved) in [
        // Only the removed endpoint's keys move, because the others keep their 128 points.
        (Balance::RingHash, 0.0),
        // Maglev moves a few percent more, as its paper reports.
        (Balance::Maglev, 0.03),
        (Balance::IpHash, 0.03),
    ] {
        let large = cluster(balance, &[1; 10]);
        let all = healthy(&large);
        for gone in 0..10 {
            let small = without(&large, gone);
            let indices = healthy(&small);
            let owned = all.iter().filter(|target| **target == gone).count() as f64 / KEYS as f64;
            let moved = moved(&addresses(&large, &all), &addresses(&small, &indices));
            assert!(moved >= owned);
            assert!(
                moved <= owned + others_moved,
                "{balance:?}: {moved} moved, {owned} had to"
            );
        }
    }
}

#[test]
fn the_order_of_the_config_does_not_matter() {
    for balance in [Balance::RingHash, Balance::Maglev] {
        let original = cluster(balance, &[1, 2, 3, 4, 5]);
        let mut other = cluster(balance, &[1, 2, 3, 4, 5]);
        Arc::make_mut(&mut other.endpoints).reverse();
        let indices = (healthy(&original), healthy(&other));
        assert_eq!(
            moved(
                &addresses(&original, &indices.0),
                &addresses(&other, &indices.1)
            ),
            0.0
        );
    }
}

#[test]
fn workers_and_nodes_agree_on_a_key() {
    for balance in [Balance::RingHash, Balance::Maglev, Balance::IpHash] {
        let cluster = cluster(balance, &[1, 2, 3]);
        let eligible = eligible(&cluster);
        let pick = |seed: u64, number| {
            let context = PickContext {
                key: Some(key(number)),
                avoid: &[],
            };
            let mut rng = StdRng::seed_from_u64(seed);
            Balancer::new(&cluster, seed).pick(&eligible, &|_| 9, &mut rng, context)
        };
        for number in 0..200 {
            assert_eq!(pick(1, number), pick(2, number), "{balance:?}");
        }
    }
}

#[test]
fn requests_without_a_key_are_distributed_at_random() {
    for balance in [Balance::RingHash, Balance::Maglev, Balance::IpHash] {
        let weights = [1, 1, 1, 3];
        let counts = shares(balance, &weights, 20_000);
        for (count, weight) in counts.iter().zip(weights) {
            let promised = 20_000.0 * f64::from(weight) / 6.0;
            let ratio = *count as f64 / promised;
            assert!((0.65..1.35).contains(&ratio), "{balance:?} {counts:?}");
        }
    }
}

#[test]
fn retries_of_a_key_go_to_a_consistent_other_endpoint() {
    for balance in [Balance::RingHash, Balance::Maglev] {
        let cluster = cluster(balance, &[1; 6]);
        let eligible = eligible(&cluster);
        let (mut balancer, mut rng) = (Balancer::new(&cluster, 0), StdRng::seed_from_u64(0));
        let mut seconds = [0; 6];
        for number in 0..600 {
            let mut pick = |avoid: &[usize]| {
                let key = Some(key(number));
                let pick = balancer.pick(&eligible, &|_| 0, &mut rng, PickContext { key, avoid });
                pick.expect("six are eligible")
            };
            let first = pick(&[]);
            let second = pick(&[first]);
            assert_eq!(pick(&[first]), second);
            let third = pick(&[first, second]);
            assert!(first != second && third != first && third != second);
            assert_eq!(pick(&[0, 1, 2, 3, 4, 5]), first, "if all are to be avoided");
            seconds[second] += 1;
        }
        assert!(seconds.iter().all(|count| *count > 40), "{seconds:?}");
    }
}

#[test]
fn extreme_weights_neither_bloat_the_ring_nor_exclude_an_endpoint() {
    for balance in [Balance::RingHash, Balance::Maglev] {
        let cluster = cluster(balance, &[u32::MAX, 1, u32::MAX]);
        let indices = healthy(&cluster);
        let shares: Vec<usize> = (0..3)
            .map(|index| indices.iter().filter(|target| **target == index).count())
            .collect();
        assert!(shares[1] < KEYS / 100, "{shares:?}");
        assert!(shares[0].min(shares[2]) > KEYS * 9 / 20, "{shares:?}");
    }
}

/// The active requests per endpoint with all these keys in flight.
fn busy(cluster: &Cluster, keys: impl Iterator<Item = usize>) -> Vec<u32> {
    let eligible = eligible(cluster);
    let (mut balancer, mut rng) = (Balancer::new(cluster, 0), StdRng::seed_from_u64(0));
    let mut active = vec![0_u32; cluster.endpoints.len()];
    for number in keys {
        let context = PickContext {
            key: Some(key(number)),
            avoid: &[],
        };
        let busy = |index: usize| active[index];
        let pick = balancer.pick(&eligible, &busy, &mut rng, context);
        active[pick.expect("six are eligible")] += 1;
    }
    active
}

#[test]
fn bounded_load_spreads_a_hot_key() {
    for balance in [Balance::RingHash, Balance::Maglev, Balance::IpHash] {
        let weights = [1, 1, 1, 1, 1, 5];
        let mut cluster = cluster(balance, &weights);
        let hot = || std::iter::repeat_n(7, 600);
        let unbound = busy(&cluster, hot());
        assert_eq!(
            unbound.iter().max(),
            Some(&600),
            "one endpoint: {unbound:?}"
        );
        cluster.hash_balance_factor = Some(150);
        let bound = busy(&cluster, hot());
        for (count, weight) in bound.iter().zip(weights) {
            assert!(*count <= 90 * weight + 1, "{balance:?} {bound:?}");
        }
        let target = unbound.iter().position(|count| *count == 600).unwrap();
        let filled = bound[target] >= 90 * weights[target] - 1;
        assert!(
            filled,
            "the preferred endpoint is at its limit: {target} {bound:?}"
        );
    }
}

#[test]
fn keys_do_not_move_below_the_load_bound() {
    for balance in [Balance::RingHash, Balance::Maglev] {
        let mut cluster = cluster(balance, &[1; 6]);
        let unbound = busy(&cluster, 0..3000);
        cluster.hash_balance_factor = Some(10_000);
        assert_eq!(busy(&cluster, 0..3000), unbound);
        cluster.hash_balance_factor = Some(100);
        let even = busy(&cluster, 0..3000);
        assert_eq!(even, [500; 6], "none above the mean: {balance:?}");
    }
}
