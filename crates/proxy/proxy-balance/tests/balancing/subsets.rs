//! Tests of subset membership and fallback.

use proxy_balance::EndpointGroups;
use proxy_config::compiled::{SubsetFallback, Subsets};

use super::*;

/// Endpoints with these version and stage labels, with subsets by version and by both.
fn with_subsets(balance: Balance, labels: &[(&str, &str)], fallback: SubsetFallback) -> Cluster {
    let mut cluster = cluster(balance, &vec![1; labels.len()]);
    for (endpoint, (version, stage)) in Arc::make_mut(&mut cluster.endpoints).iter_mut().zip(labels)
    {
        endpoint.labels = Labels::new([("version", *version), ("stage", *stage)]);
    }
    cluster.subsets = Some(Subsets {
        keys: [
            ["version".into()].into(),
            ["stage".into(), "version".into()].into(),
        ]
        .into(),
        fallback,
    });
    cluster
}

const FIVE: &[(&str, &str)] = &[
    ("v1", "prod"),
    ("v1", "prod"),
    ("v1", "test"),
    ("v2", "prod"),
    ("v2", "test"),
];

fn groups(cluster: &Cluster, unhealthy: &[usize]) -> EndpointGroups {
    let view = view(unhealthy, cluster.endpoints.len());
    EndpointGroups::new(cluster, &Availability::new(cluster, &view, |_| false), None)
}

/// The endpoints that serve requests for these labels.
fn used(groups: &EndpointGroups, labels: &[(&str, &str)]) -> Vec<usize> {
    let wanted = Labels::new(labels.iter().copied());
    let Some(number) = groups.index_of(Some(&wanted)) else {
        return Vec::new();
    };
    groups
        .group(number)
        .expect("it has a number")
        .indices()
        .collect()
}

#[test]
fn each_combination_of_values_is_a_subset() {
    let cluster = with_subsets(Balance::Random, FIVE, SubsetFallback::None);
    let groups = groups(&cluster, &[]);
    for (labels, expected) in [
        (&[("version", "v1")][..], &[0, 1, 2][..]),
        (&[("version", "v2")], &[3, 4]),
        (&[("version", "v1"), ("stage", "prod")], &[0, 1]),
        (&[("stage", "test"), ("version", "v2")], &[4]),
        (&[("version", "v3")], &[]),
        // No list of keys has this alone.
        (&[("stage", "prod")], &[]),
    ] {
        assert_eq!(used(&groups, labels), expected, "{labels:?}");
    }
    assert_eq!(groups.index_of(None), Some(EndpointGroups::ALL));
    assert_eq!(groups.group(EndpointGroups::ALL).unwrap().len(), 5);
}

#[test]
fn an_endpoint_missing_a_label_is_not_in_its_subsets() {
    let mut cluster = with_subsets(Balance::Random, FIVE, SubsetFallback::None);
    Arc::make_mut(&mut cluster.endpoints)[0].labels = Labels::new([("version", "v1")]);
    Arc::make_mut(&mut cluster.endpoints)[1].labels = Labels::default();
    let groups = groups(&cluster, &[]);
    assert_eq!(used(&groups, &[("version", "v1")]), [0, 2]);
    assert!(used(&groups, &[("version", "v1"), ("stage", "prod")]).is_empty());
}

#[test]
fn an_empty_subset_uses_the_configured_fallback() {
    let v1 = Labels::new([("version", "v1"), ("stage", "test")]);
    for (fallback, expected) in [
        (SubsetFallback::None, &[][..]),
        (SubsetFallback::Any, &[0, 1, 2, 3, 4]),
        (SubsetFallback::Default(v1), &[2]),
        (SubsetFallback::Default(Labels::new([("x", "y")])), &[]),
    ] {
        let cluster = with_subsets(Balance::Random, FIVE, fallback.clone());
        let groups = groups(&cluster, &[]);
        assert_eq!(
            used(&groups, &[("version", "v3")]),
            expected,
            "{fallback:?}"
        );
        assert_eq!(
            used(&groups, &[("version", "v2")]),
            [3, 4],
            "it is not empty"
        );
    }
}

#[test]
fn panic_mode_is_per_subset_and_indices_are_stable() {
    let cluster = with_subsets(Balance::Random, FIVE, SubsetFallback::Any);
    let (healthy, sick) = (groups(&cluster, &[]), groups(&cluster, &[0, 3, 4]));
    // One of three v1 endpoints is unhealthy. Both v2 endpoints are, so both are used.
    assert_eq!(used(&sick, &[("version", "v1")]), [1, 2]);
    assert_eq!(used(&sick, &[("version", "v2")]), [3, 4]);
    for labels in [[("version", "v1")], [("version", "v2")]] {
        let labels = Labels::new(labels);
        assert_eq!(
            sick.index_of(Some(&labels)),
            healthy.index_of(Some(&labels))
        );
    }
    let view = view(&[0, 3, 4], 5);
    let availability = Availability::new(&cluster, &view, |_| false);
    assert!(sick.is_current(&availability) && !healthy.is_current(&availability));
}

#[test]
fn subsets_use_the_clusters_algorithm() {
    for balance in ALL {
        let cluster = with_subsets(balance, FIVE, SubsetFallback::None);
        let groups = groups(&cluster, &[]);
        let number = groups
            .index_of(Some(&Labels::new([("version", "v1")])))
            .unwrap();
        let (mut balancer, mut rng) = (Balancer::new(&cluster, 3), StdRng::seed_from_u64(4));
        let mut counts = [0_usize; 5];
        for _ in 0..3000 {
            let group = groups.group(number).unwrap();
            let pick = balancer.pick(group, &|_| 0, &mut rng, PickContext::default());
            counts[pick.expect("three are eligible")] += 1;
        }
        assert_eq!(counts[3..], [0, 0], "{balance:?}");
        let even = counts[..3].iter().all(|count| (600..1400).contains(count));
        assert!(even, "{balance:?} {counts:?}");
    }
}

/// The labels of registered endpoints are unknown when the config is validated.
#[test]
fn the_number_of_subsets_is_limited() {
    for (balance, most) in [(Balance::Random, 1024), (Balance::Maglev, 64)] {
        let names: Vec<String> = (0..most + 3).map(|n| format!("v{n}")).collect();
        let labels: Vec<(&str, &str)> = names.iter().map(|name| (&**name, "prod")).collect();
        let mut cluster = with_subsets(balance, &labels, SubsetFallback::Any);
        cluster.subsets.as_mut().unwrap().keys = [["version".into()].into()].into();
        let groups = groups(&cluster, &[]);
        // The group of all endpoints, and the subsets.
        assert_eq!(groups.iter().count(), 1 + most);
        assert_eq!(used(&groups, &[("version", "v0")]), [0]);
        let beyond = format!("v{most}");
        assert_eq!(used(&groups, &[("version", &beyond)]).len(), most + 3);
    }
}
