//! The watch after the last stage: what it reverts, what it only reports, and what it ignores.

use rollout::{Change, Policy, Series, State, Suspects};

use crate::mesh::{Mesh, changing};
use crate::seeds;
use crate::workload::{Behavior, Route, cluster, healthy};

fn replaced() -> Suspects {
    Suspects {
        replaced: vec![cluster("main")],
        ..Suspects::default()
    }
}

fn limit() -> Suspects {
    Suspects {
        may_protect: true,
        ..Suspects::default()
    }
}

/// Three nodes with 270 requests a minute in all, 40 s after a change of their host has completed.
fn completed(suspects: Suspects, seed: u64) -> Mesh {
    let change = Change {
        suspects,
        ..changing([Series::Host("shop".into())])
    };
    let mut mesh = Mesh::new("abc", healthy(1.5), seed);
    mesh.warm_up(60);
    let mut mesh = mesh.start_with(change, Policy::default());
    mesh.expect(State::Completed, "");
    mesh.watch_for(40);
    mesh
}

/// From now on, each node serves and denies this many requests a second.
fn deny(mesh: &mut Mesh, served: f64, denied: f64) {
    let denial = Behavior::rejecting(1.0).moving(|it| it.target = None);
    mesh.routes[0].rate = served;
    mesh.routes.push(Route::steady("main", denied, denial));
}

#[test]
fn a_bucket_that_runs_empty_is_reported_and_keeps_its_limit_under_any_leader() {
    for seed in seeds() {
        // 600 an hour, and 120 a minute.
        for served in [0.055, 0.67] {
            let mut mesh = completed(limit(), seed);
            deny(&mut mesh, served, 1.5 - served);
            if seed % 2 == 1 {
                mesh.change_leader(3000);
            }
            mesh.watch_for(300);
            let warning = mesh.rollout().late_warning().unwrap_or_default();
            assert!(
                warning.contains("4xx") && warning.contains("`skein config rollback "),
                "seed {seed}, {served}: {warning}"
            );
            assert_eq!(mesh.rollout().late_revert_reason(), None);
        }
    }
}

#[test]
fn an_outage_reverts_only_a_change_that_chose_the_upstream_and_only_if_it_lasts() {
    for seed in seeds() {
        for (suspects, seconds, is_due) in [
            (replaced(), 90, true),
            (replaced(), 10, false),
            (limit(), 90, false),
        ] {
            let mut mesh = completed(suspects, seed);
            mesh.routes[0].new = Behavior::failing(1.0);
            mesh.watch_for(seconds);
            mesh.routes[0].new = Behavior::default();
            mesh.watch_for(30);
            assert_eq!(
                mesh.rollout().late_revert_reason().is_some(),
                is_due,
                "seed {seed}"
            );
            assert_eq!(
                mesh.rollout().late_harm.is_some(),
                seconds > 10,
                "seed {seed}"
            );
        }
    }
}

#[test]
fn an_outage_is_blamed_although_it_slows_the_clients_down() {
    for seed in seeds() {
        let mut mesh = completed(replaced(), seed);
        mesh.routes[0].new = Behavior::failing(1.0);
        mesh.routes[0].rate /= 4.0;
        mesh.watch_for(180);
        assert!(mesh.rollout().late_revert_reason().is_some(), "seed {seed}");
    }
}

#[test]
fn unrelated_events_and_floods_revert_nothing() {
    let events: [fn(&mut Mesh); 7] = [
        |it| it.machines[1].is_down = true,
        |it| it.routes[0].rate = 0.0,
        |it| it.routes[0].new = Behavior::rejecting(1.0),
        |it| {
            it.routes
                .push(Route::steady("scan", 2.0, Behavior::unrouted()))
        },
        |it| deny(it, 1.5, 2.0),
        |it| deny(it, 0.5, 10.0),
        |it| deny(it, 0.0, 0.1),
    ];
    for seed in seeds() {
        for (index, event) in events.iter().enumerate() {
            let mut mesh = completed(replaced(), seed);
            event(&mut mesh);
            mesh.watch_for(500);
            assert_eq!(
                mesh.rollout().late_revert_reason(),
                None,
                "seed {seed}, event {index}"
            );
        }
    }
}

#[test]
fn a_new_protection_and_a_later_change_get_only_a_report() {
    for (suspects, is_last, cause) in [
        (Suspects::default(), true, "intended"),
        (limit(), true, "protection"),
        (replaced(), false, "later change"),
    ] {
        let mut mesh = completed(suspects, 0);
        mesh.is_last = Some(is_last);
        mesh.routes[0].new = Behavior::failing(1.0);
        mesh.watch_for(120);
        assert!(mesh.rollout().late_warning().unwrap().contains(cause));
        assert_eq!(mesh.rollout().late_revert_reason(), None);
    }
}

#[test]
fn a_quiet_watch_writes_only_its_end() {
    let mut mesh = completed(limit(), 0);
    let writes = mesh.writes;
    mesh.watch_for(550);
    assert!(mesh.rollout().is_watched());
    mesh.change_leader(0);
    mesh.watch_for(20);
    assert!(!mesh.rollout().is_watched());
    assert_eq!(mesh.writes, writes + 1);
}
