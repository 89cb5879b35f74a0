//! What the sample keeps under floods, and over time.

use proptest::prelude::*;

use super::*;
use crate::sample::merge;

fn key(route: u64, url: &str, client: u32) -> Key {
    let (mut key, (host, path)) = (Key::new(1), url.split_at(url.find('/').unwrap()));
    key.number(route);
    key.end_level();
    key.text(host);
    key.end_level();
    key.path(path);
    key.client(client.to_be_bytes().into(), 0);
    key
}

fn send(table: &mut Table, route: u64, url: &str, client: u32) -> Option<Hold> {
    table.record_success(&key(route, url, client), || Shape::http(url, &[]))
}

fn count(sample: &Sample, url: &str) -> u64 {
    let is_it = |shape: &Arc<Shape>| {
        let request = shape.request().unwrap();
        url.strip_prefix(&request.host) == Some(&request.path)
    };
    let groups = sample
        .groups
        .iter()
        .filter(|it| it.shapes.iter().all(is_it));
    groups.map(|group| group.count).sum()
}

#[test]
fn rare_traffic_is_kept_beside_floods_of_paths_and_clients() {
    let mut table = Table::new(0, 1);
    let rare = [(0, "a/api/v1/export"), (0, "a/cart"), (0, "b/"), (1, "a/")];
    for index in 0..20_000 {
        send(
            &mut table,
            0,
            &format!("a/api/v1/users/{}", index % 900),
            index,
        );
        if index == 15_000 {
            for (route, url) in rare {
                send(&mut table, route, url, 1);
            }
        }
    }
    for (_, url) in rare {
        assert_eq!(count(&table.read(), url), 1, "{url}");
    }
}

#[test]
fn a_path_that_repeats_is_kept_beside_a_scanner_that_succeeds() {
    let mut table = Table::new(0, 1);
    for index in 1..10_000 {
        send(&mut table, 0, &format!("a/{index}.php"), 1);
        if index % 2000 == 0 {
            send(&mut table, 0, "a/cart", 2);
        }
    }
    assert!(count(&table.read(), "a/cart") >= 2);
    assert!(table.shapes < 100);
}

#[test]
fn routes_beyond_the_capacity_are_counted_as_overflow() {
    let mut table = Table::new(0, 1);
    (0..5000).for_each(|route| drop(send(&mut table, route, "a/", 1)));
    assert_eq!((table.shapes, table.read().overflowed), (4096, 904));
}

#[test]
fn traffic_leaves_after_the_window_unless_it_is_still_open() {
    let mut table = Table::new(0, 1);
    send(&mut table, 0, "a/short", 1);
    let open = send(&mut table, 0, "a/stream", 1);
    let mut counts_at = |now| {
        table.advance(now);
        ["a/short", "a/stream"].map(|url| count(&table.read(), url))
    };
    assert_eq!(counts_at(899), [1, 1]);
    assert_eq!(counts_at(9000), [0, 1]);
    drop(open);
    assert_eq!(counts_at(9800), [0, 1]);
    assert_eq!(counts_at(9960), [0, 0]);
}

#[test]
fn lasting_errors_outdate_successes_on_all_workers_until_the_config_changes() {
    let mut workers = [Table::new(0, 1), Table::new(0, 2)];
    let successes =
        |all: &[Table]| count(&merge(all.iter().map(Table::read).collect()).unwrap(), "a/");
    for table in &mut workers {
        send(table, 0, "a/", 1);
    }
    for now in [1, 1, 2, 2, 7] {
        assert_eq!(successes(&workers), 2);
        workers[0].advance(now);
        workers[0].record_error(&key(0, "a/", 1));
    }
    assert_eq!(successes(&workers), 0);
    workers[0].forget_errors();
    assert_eq!(successes(&workers), 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn weights_add_up_and_everything_expires(seed: u64, variety in 1_u32..200) {
        let (mut table, mut rng) = (Table::new(0, seed), SmallRng::seed_from_u64(seed));
        for index in 0..3000 {
            table.advance(index / 4);
            let [route, host, first, second, client] = [0; 5].map(|_| rng.random_range(0..variety));
            send(&mut table, (route % 4).into(), &format!("{host}/{first}/{second}"), client);
        }
        let sample = table.read();
        let counted: u64 = sample.groups.iter().map(|it| it.count).sum();
        prop_assert_eq!(counted + sample.overflowed, 3000);
        prop_assert_eq!(table.shapes, sample.groups.iter().map(|it| it.shapes.len()).sum::<usize>());
        prop_assert!(table.shapes <= CAPACITY[1]);
        table.advance(1800);
        prop_assert!(table.classes.is_empty() && table.read().overflowed == 0);
    }
}
