//! Tests of how health checks, ejections and reachability combine.

use super::*;

#[derive(Debug, Default, Clone, Copy)]
struct Faults<'a> {
    unhealthy: &'a [usize],
    ejected: &'a [usize],
    unreachable: &'a [usize],
}

fn chosen(cluster: &Cluster, faults: Faults<'_>) -> Vec<usize> {
    let view = view(faults.unhealthy, cluster.endpoints.len());
    let is_ejected = |found| faults.ejected.iter().any(|index| address(*index) == found);
    let availability =
        Availability::new(cluster, &view, is_ejected).with_unreachable(faults.unreachable);
    let mut indices = Vec::from_iter(Eligible::new(cluster, &availability, None).indices());
    indices.sort_unstable();
    indices
}

#[test]
fn panic_mode_leaves_out_unreachable_endpoints() {
    let faults = Faults {
        unhealthy: &[0, 1],
        unreachable: &[0, 1],
        ..Faults::default()
    };
    assert_eq!(chosen(&cluster(Balance::RoundRobin, &[1; 3]), faults), [2]);
}

#[test]
fn an_unreachable_primary_does_not_promote_an_endpoint_that_fails_its_probe() {
    let faults = Faults {
        unhealthy: &[1],
        unreachable: &[0],
        ..Faults::default()
    };
    assert_eq!(chosen(&cluster(Balance::RoundRobin, &[1; 2]), faults), [0]);
}

#[test]
fn ejected_endpoints_return_before_unhealthy_ones_are_used() {
    let cluster = cluster(Balance::RoundRobin, &[1; 3]);
    let ejected = Faults {
        ejected: &[0],
        ..Faults::default()
    };
    assert_eq!(chosen(&cluster, ejected), [1, 2]);
    assert_eq!(
        chosen(
            &cluster,
            Faults {
                unhealthy: &[1],
                ..ejected
            }
        ),
        [0, 2]
    );
    assert_eq!(
        chosen(
            &cluster,
            Faults {
                unreachable: &[1, 2],
                ..ejected
            }
        ),
        [0]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn reachability_only_removes_endpoints_and_never_the_last(
        endpoints in prop::collection::vec((0..3_u32, any::<bool>(), any::<bool>()), 1..8),
        panic_threshold in prop::sample::select(vec![0, 50, 100]),
        balance in prop::sample::select(vec![Balance::RoundRobin, Balance::LeastRequest]),
    ) {
        let mut cluster = Cluster { panic_threshold, ..cluster(balance, &vec![1; endpoints.len()]) };
        let (mut unhealthy, mut unreachable) = (Vec::new(), Vec::new());
        for (index, &(priority, is_unhealthy, is_unreachable)) in endpoints.iter().enumerate() {
            Arc::make_mut(&mut cluster.endpoints)[index].priority = priority;
            unhealthy.extend(is_unhealthy.then_some(index));
            unreachable.extend(is_unreachable.then_some(index));
        }
        let by_probe = chosen(&cluster, Faults { unhealthy: &unhealthy, ..Faults::default() });
        let reachable = Vec::from_iter(by_probe.iter().copied().filter(|index| !unreachable.contains(index)));
        let expected = if reachable.is_empty() { by_probe } else { reachable };
        let faults = Faults { unhealthy: &unhealthy, unreachable: &unreachable, ejected: &[] };
        prop_assert_eq!(&chosen(&cluster, faults), &expected);

        let availability = Availability::new(&cluster, &view(&unhealthy, endpoints.len()), |_| false);
        let eligible = Eligible::new(&cluster, &availability.with_unreachable(&unreachable), None);
        let (mut balancer, mut rng) = (Balancer::new(&cluster, 1), StdRng::seed_from_u64(2));
        for _ in 0..20 {
            let pick = balancer.pick(&eligible, &|_| 0, &mut rng, PickContext::default());
            prop_assert!(pick.map_or(expected.is_empty(), |pick| expected.contains(&pick)));
        }
    }
}
