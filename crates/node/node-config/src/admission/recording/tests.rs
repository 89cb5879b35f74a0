//! Tests of which changes become versions.

use model::ConfigRevision;
use node_trust::secrets::data_keys::DataKeys;
use store_mvcc::{DeleteOp, Machine, Proposal, PutOp, SetVersionOp, TxnOp};
use store_server::{Admission, Admitted};

use super::*;
use crate::admission::ConfigAdmission;
use crate::cache::ConfigCache;

struct Leader {
    machine: Machine,
    admission: ConfigAdmission,
    quota_bytes: u64,
}

impl Leader {
    fn new() -> Self {
        let mut machine = Machine::new();
        let (version, downgrade) = (model::Version::CURRENT, false);
        let agreed = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        machine.apply(&Proposal::internal(agreed)).result.unwrap();
        Self {
            machine,
            admission: ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test()),
            quota_bytes: u64::MAX,
        }
    }

    fn write(&mut self, command: Command, request: &ChangeRequest) -> Result<(), String> {
        let (image, context) = (self.machine.image(), request.to_context());
        let admission = &self.admission;
        let admitted = admission.admit_change(&image, command, Some(&context), self.quota_bytes);
        let Admitted { command, history } = admitted.map_err(|refusal| refusal.message)?;
        let outcome = self.machine.apply(&Proposal {
            config_guard: Some(image.config_revision()),
            history: history.map(Box::new),
            ..Proposal::new(command)
        });
        outcome.result.unwrap();
        Ok(())
    }

    fn put(&mut self, port: u16, delivery: Delivery) -> Result<(), String> {
        let request = ChangeRequest {
            delivery,
            ..ChangeRequest::default()
        };
        self.write(cluster(port), &request)
    }

    fn versions(&self) -> Vec<(u64, Origin)> {
        let versions = history::versions(&self.machine.image());
        versions.map(|it| (it.number.0, it.origin)).collect()
    }
}

const STAGED: Delivery = Delivery::Default {
    rollout: true,
    confirm_within: None,
};

fn cluster(port: u16) -> Command {
    let value = format!("endpoints: [10.0.0.1:{port}]");
    Command::Put(PutOp::new("/skein/config/default/Cluster/a", value))
}

#[test]
fn a_write_without_effect_is_no_version_and_passes_during_a_rollout() {
    let mut leader = Leader::new();
    leader.put(1, Delivery::default()).unwrap();
    leader.put(2, STAGED).unwrap();
    leader.put(2, Delivery::default()).unwrap();
    let refusal = leader.put(3, Delivery::default()).unwrap_err();
    assert!(refusal.contains("version 2"), "{refusal}");

    let all_now = ChangeRequest {
        delivery: Delivery::AllNow,
        ..ChangeRequest::default()
    };
    for _ in 0..2 {
        let nothing = Command::Txn(TxnOp::default());
        leader.write(nothing, &all_now).unwrap();
    }
    let expected = [(1, Origin::Write), (2, Origin::Staged), (4, Origin::AllNow)];
    assert_eq!(leader.versions(), expected);
    assert!(record::current(&leader.machine.image()).is_none());
}

#[test]
fn a_plan_from_another_revision_is_refused() {
    let mut leader = Leader::new();
    let planned = ChangeRequest {
        base: Some(ConfigRevision(0)),
        ..ChangeRequest::default()
    };
    leader.write(cluster(1), &planned).unwrap();
    leader.write(cluster(2), &planned).unwrap_err();
}

#[test]
fn deleting_the_config_makes_space_in_a_store_that_it_has_filled() {
    let mut leader = Leader::new();
    leader.put(1, Delivery::default()).unwrap();
    leader.quota_bytes = 1_000;
    let delete = Command::Delete(DeleteOp::new(KeyRange::prefix("/skein/")));
    leader.write(delete, &ChangeRequest::default()).unwrap();
    assert_eq!(leader.versions(), []);
    assert_eq!(leader.machine.image().oldest_config_revision().0, 2);
}

const ENDPOINTS: &str = "endpoints: [10.0.0.1:80]";

impl Leader {
    fn put_at(&mut self, resource: &str, value: &'static str) -> Result<(), String> {
        let put = PutOp::new(format!("{CONFIG_PREFIX}{resource}"), value);
        self.write(Command::Put(put), &ChangeRequest::default())
    }

    fn store(&mut self, change: Change) {
        let proposal = Proposal::internal(change.into_command());
        self.machine.apply(&proposal).result.unwrap();
    }
}

#[test]
fn only_a_change_that_is_independent_overtakes_a_rollout() {
    let mut leader = Leader::new();
    leader.put(1, STAGED).unwrap();
    let host = "{domains: [shop.test], routes: [{to: default/a}]}";
    let refusal = leader.put_at("shop/VirtualHost/web", host).unwrap_err();
    assert!(refusal.contains("not valid without"), "{refusal}");
    let refusal = leader.put_at("default/Cluster/b", ENDPOINTS).unwrap_err();
    assert!(refusal.contains("skein rollout abort"), "{refusal}");
    leader.put_at("shop/Cluster/b", ENDPOINTS).unwrap();

    leader.quota_bytes = 1_000;
    let refusal = leader.put_at("shop/Cluster/c", ENDPOINTS).unwrap_err();
    assert!(refusal.contains("the history cannot keep"), "{refusal}");
}

#[test]
fn a_revision_shows_the_staged_change_only_on_a_node_that_runs_it() {
    use crate::staging::testing::{in_first_stage, name};
    let (mut leader, cache) = (Leader::new(), ConfigCache::default());
    leader.put(1, STAGED).unwrap();
    let known = record::current(&leader.machine.image()).unwrap();
    let next = in_first_stage(rollout::Rollout::clone(&known.rollout));
    // One change lands within the leader's step, and one after it.
    leader.put_at("shop/Cluster/b", ENDPOINTS).unwrap();
    leader.store(record::store_step(&leader.machine.image(), &known, &next));
    leader.put_at("shop/Cluster/c", ENDPOINTS).unwrap();

    let image = leader.machine.image();
    let rollout = record::current(&image).unwrap().rollout;
    for (node, resources, revision, first) in [("n1", 3, 3, 2), ("n2", 2, 2, 3)] {
        let config = cache.at_least(&image).for_node(&name(node)).clone();
        assert_eq!(
            (config.set.len(), config.config_revision.0),
            (resources, revision)
        );
        assert_eq!(rollout.first_revision(&name(node)), first);
    }
}

#[test]
fn a_range_from_outside_cannot_delete_config() {
    let request = ChangeRequest::default();
    let range = |from: &'static str, to: &'static str| {
        DeleteOp::new(KeyRange::from_etcd(from.into(), to.into()))
    };
    for (delete, is_wide) in [
        (range("\0", "\0"), true),
        (range("/skein", "/skeio"), true),
        (range("/app", "/skein/config/e"), true),
        (range("/app", "/skein/config/a"), false),
        (range("/skein/", "/skein0"), false),
    ] {
        let txn = Command::Txn(TxnOp {
            failure: vec![Op::Delete(delete.clone())],
            ..TxnOp::default()
        });
        let mut leader = Leader::new();
        leader.put(1, Delivery::default()).unwrap();
        for command in [txn, Command::Delete(delete.clone())] {
            let is_refused = leader.write(command, &request).is_err();
            assert_eq!(is_refused, is_wide, "{delete:?}");
        }
    }
}
