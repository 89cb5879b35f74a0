//! Roll-outs in given states, for the tests of the modules that serve them.

use std::time::Duration;

use model::NodeName;
use rollout::{Controller, Node, Now, Policy, Report, Rollout, State};

/// Steps `rollout` until its first stage runs, in a mesh of `n1` and the leader `n2`. The first
/// stage is then `n1`.
pub fn in_first_stage(mut rollout: Rollout) -> Rollout {
    let nodes = ["n1", "n2"].map(|it| Node {
        name: name(it),
        labels: Default::default(),
        is_leader: it == "n2",
        is_excused: false,
        report: Some(Report::default()),
    });
    let mut controller = Controller::default();
    for second in 0..60 {
        let now = Now {
            unix_ms: rollout.started_at_ms + second * 1000,
            monotonic: Duration::from_secs(second),
        };
        rollout = controller.step(&rollout, &nodes, now).unwrap_or(rollout);
        if rollout.state == State::Baking {
            assert!(rollout.runs(&name("n1")) && !rollout.runs(&name("n2")));
            return rollout;
        }
    }
    panic!("the first stage does not start");
}

/// A roll-out of `version` that no node runs yet.
pub fn preparing(version: u64) -> Rollout {
    let change = rollout::Change {
        version,
        ..Default::default()
    };
    Rollout::staged(change, Policy::default(), 0)
}

pub fn name(text: &str) -> NodeName {
    text.parse().expect("a valid node name")
}
