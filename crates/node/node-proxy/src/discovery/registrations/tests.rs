//! Tests of following registered endpoints, and of restoring them after a restart.

use std::sync::atomic::{AtomicUsize, Ordering};

use store_mvcc::{Command, DeleteOp, Machine, Op, Proposal, PutOp, TxnOp};

use super::*;

fn service(name: &str) -> DiscoveryTarget {
    DiscoveryTarget::Service(ResourceName {
        namespace: "default".into(),
        name: name.into(),
    })
}

fn put(machine: &mut Machine, key: &str, value: &str) {
    let put = PutOp::new(key.to_owned(), value.to_owned());
    let outcome = machine.apply(&Proposal::new(Command::Put(put)));
    outcome.result.unwrap();
}

fn delete(machine: &mut Machine, key: &str) {
    let delete = DeleteOp::new(KeyRange::key(key.to_owned()));
    let outcome = machine.apply(&Proposal::new(Command::Delete(delete)));
    outcome.result.unwrap();
}

/// Advances to the machine's image. Returns the changed services with their endpoints' ports.
fn advance(registrations: &Registrations, machine: &Machine) -> Vec<(String, Vec<u16>)> {
    let update = registrations.advance(&machine.image(), Some(MeshId(7)));
    let ports = |endpoints: &[Endpoint]| endpoints.iter().map(|it| it.address.port()).collect();
    let changed = update.endpoints.iter();
    changed
        .map(|(origin, endpoints)| (origin.to_string(), ports(endpoints)))
        .collect()
}

fn entry(service: &str, ports: &[u16]) -> (String, Vec<u16>) {
    (format!("service {service}"), ports.to_vec())
}

#[test]
fn reports_only_the_services_that_changed() {
    let registrations = Registrations::empty();
    let mut machine = Machine::new();
    put(&mut machine, "/skein/endpoints/default/web/1", "10.0.0.1:1");
    put(&mut machine, "/skein/endpoints/default/api/1", "10.0.0.1:9");
    assert_eq!(
        advance(&registrations, &machine),
        [entry("api", &[9]), entry("web", &[1])]
    );
    assert_eq!(advance(&registrations, &machine), []);
    put(&mut machine, "elsewhere", "10.0.0.1:1");
    assert_eq!(advance(&registrations, &machine), []);
    put(&mut machine, "/skein/endpoints/default/web/2", "10.0.0.1:2");
    delete(&mut machine, "/skein/endpoints/default/web/1");
    put(&mut machine, "/skein/endpoints/team-a/web/1", "10.0.0.1:3");
    assert_eq!(
        advance(&registrations, &machine),
        [entry("web", &[2]), entry("team-a/web", &[3])]
    );
    delete(&mut machine, "/skein/endpoints/default/web/2");
    assert_eq!(advance(&registrations, &machine), [entry("web", &[])]);
}

#[test]
fn reloads_everything_after_compaction() {
    let registrations = Registrations::empty();
    let mut machine = Machine::new();
    put(&mut machine, "/skein/endpoints/default/web/1", "10.0.0.1:1");
    put(&mut machine, "/skein/endpoints/default/api/1", "10.0.0.1:9");
    advance(&registrations, &machine);
    delete(&mut machine, "/skein/endpoints/default/web/1");
    put(&mut machine, "/skein/endpoints/default/new/1", "10.0.0.1:5");
    put(&mut machine, "other", "1");
    let revision = machine.image().revision();
    let compact = Command::Compact { revision };
    machine.apply(&Proposal::new(compact)).result.unwrap();
    // All services are reported, including deleted ones. The proxy ignores those that are
    // unchanged.
    let expected = [entry("api", &[9]), entry("new", &[5]), entry("web", &[])];
    assert_eq!(advance(&registrations, &machine), expected);
    // The same happens when the store goes back to an older snapshot.
    let mut older = Machine::new();
    put(&mut older, "/skein/endpoints/default/web/1", "10.0.0.1:1");
    let expected = [entry("api", &[]), entry("new", &[]), entry("web", &[1])];
    assert_eq!(advance(&registrations, &older), expected);
}

#[test]
fn reports_when_an_invalid_registration_appears_or_disappears() {
    let registrations = Registrations::empty();
    let mut machine = Machine::new();
    let errors_changed =
        |machine: &Machine| registrations.advance(&machine.image(), None).errors_changed;
    put(&mut machine, "/skein/endpoints/default/web/1", "10.0.0.1:1");
    assert!(errors_changed(&machine), "the first load always reports");
    put(&mut machine, "/skein/endpoints/default/web/2", "10.0.0.1:2");
    assert!(!errors_changed(&machine));
    put(&mut machine, "/skein/endpoints/default/web/2", "garbage");
    assert!(errors_changed(&machine));
    assert_eq!(registrations.count(), (1, 1));
    let error = registrations.errors(9)[0].to_string();
    assert!(error.starts_with("endpoint web/2: "), "{error}");
    let DiscoveryTarget::Service(name) = service("web") else {
        unreachable!("it is a service");
    };
    assert_eq!(registrations.registry().unused(&name), [error]);
    delete(&mut machine, "/skein/endpoints/default/web/2");
    assert!(errors_changed(&machine));
    assert_eq!(registrations.count(), (1, 0));
}

#[test]
fn a_restart_restores_the_saved_endpoints() {
    let dir = tempfile::tempdir().unwrap();
    let load = || Registrations::from_disk(dir.path());
    assert!(load().unwrap().endpoints().is_empty());
    let registrations = Registrations::empty();
    let mut machine = Machine::new();
    let value = r#"{"address": "10.0.0.1:1", "weight": 3, "draining": false}"#;
    put(&mut machine, "/skein/endpoints/default/web/1", value);
    put(&mut machine, "/skein/endpoints/default/web/2", "garbage");
    advance(&registrations, &machine);
    let path = dir.path().join(FILE);
    file::save(
        &path,
        HEADER,
        &registrations.saved(&UsedServices::default()),
    )
    .unwrap();
    let reloaded = load().unwrap();
    assert_eq!(reloaded.endpoints(), registrations.endpoints());
    assert_eq!(reloaded.endpoints()[0].0, service("web"));
    assert_eq!(reloaded.endpoints()[0].1[0].weight, 3);
    let state = reloaded.state();
    assert_eq!(
        (state.mesh_id, state.revision),
        (Some(MeshId(7)), machine.image().revision())
    );
    drop(state);
    // Endpoints deleted in the meantime are reported even without history.
    let mut newer = Machine::new();
    put(&mut newer, "/skein/endpoints/default/api/1", "10.0.0.1:9");
    assert_eq!(
        advance(&reloaded, &newer),
        [entry("api", &[9]), entry("web", &[])]
    );
    std::fs::write(&path, b"skein last-known-endpoints 1 00000000\n{}").unwrap();
    assert!(matches!(load(), Err(LoadError::Corrupt { .. })));
}

/// How often another task on the same thread runs while revisions of `puts` keys each are
/// processed.
async fn other_task_runs(puts: usize) -> usize {
    let ops = (0..puts).map(|key| Op::Put(PutOp::new(key.to_string(), "")));
    let txn = Command::Txn(TxnOp {
        success: ops.collect(),
        ..TxnOp::default()
    });
    let (registrations, mut machine) = (Registrations::empty(), Machine::new());
    put(&mut machine, "first", "");
    advance(&registrations, &machine);
    let working = tokio::spawn(async move {
        let runs = Arc::new(AtomicUsize::new(0));
        let counted = runs.clone();
        let other = tokio::spawn(async move {
            loop {
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
        for _ in 0..50 {
            machine.apply(&Proposal::new(txn.clone())).result.unwrap();
            advance(&registrations, &machine);
        }
        other.abort();
        runs.load(Ordering::Relaxed)
    });
    working.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_huge_revision_does_not_block_other_tasks() {
    assert!(other_task_runs(5_000).await > 0);
    assert_eq!(other_task_runs(30).await, 0);
}
