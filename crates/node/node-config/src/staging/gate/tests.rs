//! Which changes start, end or must wait for a roll-out.

use node_trust::secrets::data_keys::DataKeys;
use node_trust::secrets::seal::{Purpose, seal_secrets};
use proxy_config::parse_documents;
use store_mvcc::{Machine, Proposal, PutOp};

use super::*;
use crate::history::testing::Recorder;
use crate::staging::testing::{in_first_stage, name, preparing};

const PLAIN: Delivery = Delivery::Default {
    rollout: false,
    confirm_within: None,
};
const STAGED: Delivery = Delivery::Default {
    rollout: true,
    confirm_within: None,
};
const POLICY: &str = "{kind: RolloutPolicy, stage_by_default: true}";
const CLUSTER: &str = "{kind: Cluster, name: a, endpoints: ['10.0.0.1:80']}";

fn config(documents: &[&str]) -> ConfigSet {
    let parse = |text: &&str| parse_documents("test", text).unwrap();
    documents.iter().flat_map(parse).collect()
}

fn commit(machine: &mut Machine, change: Change) {
    if !change.is_empty() {
        let proposal = Proposal::internal(change.into_command());
        machine.apply(&proposal).result.unwrap();
    }
}

/// Passes a change through the gate, and commits only its records.
fn submit(
    machine: &mut Machine,
    delivery: Delivery,
    before: &[&str],
    after: &[&str],
) -> Result<(), String> {
    let change = Proposed {
        delivery,
        author: "ann",
        message: "",
        accepted: &[],
        before: &config(before),
        after: &config(after),
        now: SystemTime::UNIX_EPOCH,
    };
    let records = admit(&machine.image(), &change).map_err(|error| error.message)?;
    commit(machine, records);
    Ok(())
}

fn started(delivery: Delivery, before: &[&str], after: &[&str]) -> Option<Current> {
    let mut machine = Machine::new();
    submit(&mut machine, delivery, before, after).unwrap();
    record::current(&machine.image())
}

fn with_active(rollout: &Rollout) -> Machine {
    let mut machine = Machine::new();
    let change = record::store(Change::new(), &machine.image(), rollout);
    commit(&mut machine, change);
    machine
}

#[test]
fn a_change_is_staged_on_request_or_by_the_policy_from_before_it() {
    assert!(started(PLAIN, &[], &[CLUSTER]).is_none());
    assert!(
        started(STAGED, &[], &[CLUSTER])
            .unwrap()
            .is_waiting(&name("n1"))
    );
    assert!(started(PLAIN, &[POLICY], &[CLUSTER]).unwrap().is_staged());
    assert!(started(PLAIN, &[], &[POLICY, CLUSTER]).is_none());
    assert!(started(STAGED, &[POLICY], &[]).is_none());
    assert!(started(STAGED, &[], &["{kind: KeyPolicy, name: a, prefix: a/}"]).is_none());
    for delivery in [Delivery::AllNow, Delivery::Rollback, Delivery::Revert] {
        assert!(started(delivery, &[POLICY], &[POLICY, CLUSTER]).is_none());
    }
}

#[test]
fn a_change_that_only_needs_confirmation_reaches_all_nodes_and_blocks_others() {
    let delivery = Delivery::Default {
        rollout: false,
        confirm_within: Some(Duration::from_secs(60)),
    };
    let current = started(delivery, &[], &[CLUSTER]).unwrap();
    assert!(!current.is_staged() && !current.is_waiting(&name("n1")));
    let refused = submit(&mut with_active(&current.rollout), PLAIN, &[CLUSTER], &[]);
    assert!(refused.unwrap_err().contains("skein config confirm"));
}

#[test]
fn only_a_change_that_undoes_the_rollout_passes_during_one() {
    let active = in_first_stage(preparing(7));
    for delivery in [PLAIN, STAGED] {
        let refused = submit(&mut with_active(&active), delivery, &[CLUSTER], &[]).unwrap_err();
        assert!(
            refused.contains("version 7") && refused.contains("--all-now"),
            "{refused}"
        );
    }
    for delivery in [Delivery::AllNow, Delivery::Rollback] {
        let mut machine = with_active(&active);
        submit(&mut machine, delivery, &[CLUSTER], &[]).unwrap();
        let image = machine.image();
        assert!(record::current(&image).is_none());
        let ended = record::find(&image, 7).unwrap();
        assert_eq!((ended.state, ended.reverted_in), (State::Aborted, Some(1)));
        assert!(ended.reason.contains("ann"), "{}", ended.reason);
    }
}

#[test]
fn a_failed_version_stays_in_its_stage_until_it_is_undone() {
    let failed = in_first_stage(preparing(7))
        .command(Command::Abort, "bob", 0)
        .unwrap();
    let mut machine = with_active(&failed);
    let current = record::current(&machine.image()).unwrap();
    assert!(current.is_staged() && current.is_waiting(&name("n2")));
    assert!(submit(&mut machine, PLAIN, &[CLUSTER], &[]).is_err());
    submit(&mut machine, Delivery::Revert, &[CLUSTER], &[]).unwrap();
    assert_eq!(
        record::find(&machine.image(), 7).unwrap().reason,
        failed.reason
    );
}

#[test]
fn the_record_has_the_scope_of_the_change() {
    let listener = "{kind: Listener, name: web, bind: ':80', protocol: http, nodes: [n1]}";
    let rollout = started(STAGED, &[], &[listener]).unwrap().rollout;
    assert_eq!(rollout.change.affected.as_ref().unwrap().len(), 1);
}

#[test]
fn only_the_newest_finished_rollouts_are_kept() {
    let mut machine = Machine::new();
    for version in 1..=105 {
        let completed = preparing(version).command(Command::PromoteAll, "ann", 0);
        let change = record::store(Change::new(), &machine.image(), &completed.unwrap());
        commit(&mut machine, change);
    }
    let kept = record::all(&machine.image()).map(|it| it.change.version);
    assert!(kept.eq((86..=105).rev()));
}

#[test]
fn a_version_whose_revert_fails_can_be_kept() {
    let mut failing = in_first_stage(preparing(7))
        .command(Command::Abort, "bob", 0)
        .unwrap();
    assert!(failing.command(Command::PromoteAll, "ann", 0).is_err());
    failing.revert_error = Some("no data key".to_owned());
    let refused = submit(&mut with_active(&failing), PLAIN, &[CLUSTER], &[]).unwrap_err();
    assert!(
        refused.contains("no data key") && refused.contains("promote --all-now"),
        "{refused}"
    );
    assert!(failing.command(Command::Promote, "ann", 0).is_err());
    for command in [Command::Confirm, Command::PromoteAll] {
        let mut machine = with_active(&failing.command(command, "ann", 0).unwrap());
        assert_eq!(
            record::find(&machine.image(), 7).unwrap().state,
            State::Completed
        );
        submit(&mut machine, PLAIN, &[CLUSTER], &[]).unwrap();
    }
}

#[test]
fn a_revert_may_restore_a_secret_whose_data_key_is_lost() {
    const KEY: &str = "/skein/config/default/Secret/shop";
    let secret = ResourceId::from_key(KEY).unwrap().name;
    let value = serde_json::json!({
        "schema": 1, "kind": "Secret", "namespace": "default", "name": "shop",
        "certificate_chain": "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----",
        "private_key": DataKeys::for_test().seal(&secret, "pem").unwrap(),
    });
    let value = bytes::Bytes::from(value.to_string());
    let mut store = Recorder::default();
    store.set(&[(bytes::Bytes::from(KEY), value.clone())].into());
    store.set(&Default::default());
    let is_accepted = |image: &Image| {
        let put = store_mvcc::Command::Put(PutOp::new(KEY, value.clone()));
        seal_secrets(&DataKeys::for_test(), image, put, Purpose::Store).is_ok()
    };
    assert!(!is_accepted(&store.machine.image()));
    let change = record::store(Change::new(), &store.machine.image(), &preparing(2));
    commit(&mut store.machine, change);
    assert!(is_accepted(&store.machine.image()));
}

#[test]
fn a_restore_names_the_active_rollout() {
    assert_eq!(record::rollout_after_restore(&Machine::new().image()), None);
    let notice = record::rollout_after_restore(&with_active(&preparing(7)).image()).unwrap();
    assert!(notice.contains("skein config rollback 7"), "{notice}");
}
