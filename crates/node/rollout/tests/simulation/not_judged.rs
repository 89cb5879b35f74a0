//! Which changed fields a roll-out reports as not judged.

use rollout::{Exercise, Field, Policy, State};

use crate::mesh::{Mesh, changing};
use crate::workload::{cluster, healthy};

#[test]
fn a_field_is_judged_only_by_its_own_traffic_or_check() {
    let field = |name: &str, target: &str, needs: &[Exercise]| Field {
        name: name.into(),
        series: vec![cluster(target)],
        needs: needs.to_vec(),
    };
    let change = changing(["main", "idle"].map(cluster));
    let mut mesh = Mesh::new("abc", healthy(5.0), 1).start_with(change, Policy::default());
    mesh.machines[1].report.verified = vec![Exercise::Endpoints];
    mesh.record.as_mut().unwrap().unexercised = vec![
        field("used", "main", &[Exercise::Traffic]),
        field("checked", "idle", &[Exercise::Endpoints]),
        field("unused", "idle", &[Exercise::Traffic]),
        field("unchecked", "main", &[Exercise::Providers]),
    ];
    mesh.expect(State::Completed, "");
    assert_eq!(mesh.rollout().not_judged(), ["unused", "unchecked"]);
}
