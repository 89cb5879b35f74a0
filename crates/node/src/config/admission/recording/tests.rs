//! Tests of which changes become versions.

use model::ConfigRevision;
use store_mvcc::{DeleteOp, Machine, Proposal, PutOp, SetVersionOp, TxnOp};
use store_server::{Admission, Admitted};

use super::*;
use crate::config::admission::ConfigAdmission;
use crate::config::cache::ConfigCache;
use crate::trust::secrets::data_keys::DataKeys;

struct Leader {
    machine: Machine,
    admission: ConfigAdmission,
    quota_bytes: u64,
}

impl Leader {
    fn at(version: model::Version) -> Self {
        let mut machine = Machine::new();
        let downgrade = false;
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
    let mut leader = Leader::at(HistoryOp::SINCE);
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
    let mut leader = Leader::at(HistoryOp::SINCE);
    let planned = ChangeRequest {
        base: Some(ConfigRevision(0)),
        ..ChangeRequest::default()
    };
    leader.write(cluster(1), &planned).unwrap();
    leader.write(cluster(2), &planned).unwrap_err();
}

#[test]
fn nothing_is_recorded_or_staged_before_the_upgrade() {
    let mut leader = Leader::at(model::Version::FIRST);
    leader.put(1, Delivery::default()).unwrap();
    assert_eq!(leader.machine.image().len(), 1);
    assert!(leader.put(2, STAGED).unwrap_err().contains("upgrade"));
}

#[test]
fn deleting_the_config_makes_space_in_a_store_that_it_has_filled() {
    let mut leader = Leader::at(HistoryOp::SINCE);
    leader.put(1, Delivery::default()).unwrap();
    leader.quota_bytes = 1_000;
    let delete = Command::Delete(DeleteOp::new(KeyRange::prefix("/skein/")));
    leader.write(delete, &ChangeRequest::default()).unwrap();
    assert_eq!(leader.versions(), []);
    assert_eq!(leader.machine.image().oldest_config_revision().0, 2);
}
