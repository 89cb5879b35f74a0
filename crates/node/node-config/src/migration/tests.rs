//! Tests of the migration from its first load to a rollback behind it.

use mesh_identity::{Addresses, IdentityId, IdentityRecord, KeyPair, record_key};
use model::{CONFIG_PREFIX, Version};
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::resource::{DefaultsSpec, Spec};
use store_mvcc::{Command, DeleteOp, KeyRange, Proposal, PutOp, SetVersionOp, TxnOp};
use store_server::{Admission, Admitted};

use super::*;
use crate::admission::ConfigAdmission;
use crate::cache::ConfigCache;
use crate::history::testing::Recorder;
use crate::history::{ChangeRequest, Origin};
use crate::migrator;
use crate::safety::digest::ContentDigest;

const DEFAULTS: &str = "default/Defaults/default";
const CLUSTER: &str = "default/Cluster/a";
const PREVIOUS: Version = Version::FLOOR;

struct Mesh {
    store: Recorder,
    cache: ConfigCache,
}

fn key(resource: &str) -> String {
    format!("{CONFIG_PREFIX}{resource}")
}

fn cluster(port: u16) -> String {
    format!("endpoints: [10.0.0.1:{port}]")
}

fn canonical(resource: &str, value: &str) -> (Bytes, Bytes) {
    let parsed = proxy_config::parse_put(&key(resource), value.as_bytes()).unwrap();
    (key(resource).into(), parsed.canonical_json().into())
}

impl Mesh {
    /// Has a version for each of `defaults`, stored by a release that recorded no edition.
    fn upgraded(defaults: &[Option<&str>]) -> Self {
        let mut store = Recorder::default();
        for (port, defaults) in (1..).zip(defaults) {
            let defaults = defaults.map(|value| canonical(DEFAULTS, value));
            let cluster = canonical(CLUSTER, &cluster(port));
            store.set(&defaults.into_iter().chain([cluster]).collect());
        }
        let cache = ConfigCache::default();
        let mut mesh = Self { store, cache };
        mesh.set_version(Version::CURRENT);
        mesh
    }

    fn set_version(&mut self, version: Version) {
        let downgrade = version < self.image().cluster_version();
        let command = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        let outcome = self.store.machine.apply(&Proposal::internal(command));
        outcome.result.unwrap();
    }

    fn image(&self) -> Image {
        self.store.machine.image()
    }

    fn admission(&self) -> ConfigAdmission {
        ConfigAdmission::new(self.cache.clone(), DataKeys::for_test())
    }

    fn write(&mut self, command: Command, request: &ChangeRequest) -> Result<(), String> {
        let (image, context) = (self.image(), request.to_context());
        let admitted = (self.admission()).admit_change(&image, command, Some(&context), u64::MAX);
        let Admitted { command, history } = admitted.map_err(|refusal| refusal.message)?;
        let outcome = self.store.machine.apply(&Proposal {
            config_guard: Some(image.config_revision()),
            history: history.map(Box::new),
            ..Proposal::new(command)
        });
        outcome.result.unwrap();
        Ok(())
    }

    fn put(&mut self, resource: &str, value: &str) -> Result<(), String> {
        let put = PutOp::new(key(resource), value.to_owned());
        self.write(Command::Put(put), &ChangeRequest::default())
    }

    fn migrate(&mut self) {
        assert!(is_pending(&self.image()));
        let (txn, request) = migrator::plan(&self.image()).unwrap();
        self.write(Command::Txn(txn), &request).unwrap();
        assert!(!is_pending(&self.image()));
    }

    fn roll_back(&mut self, target: u64) {
        let differences = rollback_to(&self.image(), ConfigRevision(target)).unwrap();
        let txn = TxnOp {
            success: history::operations(&differences),
            ..TxnOp::default()
        };
        let request = ChangeRequest {
            delivery: Delivery::Rollback,
            restored: Some(ConfigRevision(target)),
            ..ChangeRequest::default()
        };
        self.write(Command::Txn(txn), &request).unwrap();
    }

    /// The Defaults that the nodes run.
    fn defaults(&self) -> DefaultsSpec {
        let cached = self.cache.at_least(&self.image());
        assert!(cached.checked.is_same_as(&cached.set));
        match cached.set.resource(&ResourceId::defaults()) {
            Some(resource) => match &resource.spec {
                Spec::Defaults(spec) => DefaultsSpec::clone(spec),
                _ => unreachable!(),
            },
            None => DefaultsSpec::default(),
        }
    }

    fn stored(&self, resource: &str) -> String {
        let image = self.image();
        let stored = image.get(key(resource).as_bytes()).unwrap();
        String::from_utf8_lossy(stored.value()).into_owned()
    }
}

#[test]
fn a_new_mesh_needs_no_migration_and_records_that_for_0_6() {
    let mut mesh = Mesh::upgraded(&[]);
    mesh.put(CLUSTER, &cluster(1)).unwrap();
    assert!(!is_pending(&mesh.image()));
    assert!(records::get(&mesh.image(), "rollout/first-edition-0.5").is_some());
    assert_eq!(mesh.defaults(), DefaultsSpec::default());
}

#[test]
fn the_commit_stores_what_the_nodes_already_run() {
    let mut mesh = Mesh::upgraded(&[None]);
    let before = mesh.cache.at_least(&mesh.image()).clone();
    assert_eq!(mesh.defaults().bind_ipv6, Some(false));
    assert_eq!(before.stored.len(), 1);

    mesh.migrate();
    let after = mesh.cache.at_least(&mesh.image()).clone();
    let changed = Vec::from_iter(after.set.changed_since(&before.set));
    assert_eq!(changed, [ResourceId::defaults()]);
    assert_eq!(after.set.changed_since(&after.stored).count(), 0);
    let digest = |config| ContentDigest::default().advance(config);
    assert_eq!(
        digest(&before.set),
        digest(&after.set),
        "a quarantine stays"
    );
    let defaults = mesh.defaults();
    assert_eq!((defaults.edition, defaults.bind_ipv6), (None, Some(false)));
    let version = history::versions(&mesh.image()).next_back().unwrap();
    assert_eq!((version.number.0, version.origin), (2, Origin::Migration));

    // What is written from now on has the current defaults.
    mesh.put("default/Cluster/b", &cluster(1)).unwrap();
    let cached = mesh.cache.at_least(&mesh.image()).clone();
    assert_eq!(cached.set.changed_since(&cached.stored).count(), 0);
}

#[test]
fn a_mesh_that_has_switched_keeps_its_config_and_can_drop_the_field() {
    let mut mesh = Mesh::upgraded(&[None, Some("edition: v0.5")]);
    let stored = mesh.stored(DEFAULTS);
    let delete = Command::Delete(DeleteOp::new(KeyRange::key(key(DEFAULTS))));
    let request = ChangeRequest::default();
    assert!(mesh.write(delete.clone(), &request).is_err());
    mesh.migrate();
    assert_eq!(mesh.stored(DEFAULTS), stored);
    mesh.write(delete, &request).unwrap();
    assert_eq!(mesh.defaults(), DefaultsSpec::default());
    assert_eq!(first_edition_for_0_6(&mesh.image()), CURRENT);
}

#[test]
fn a_rollback_behind_the_migration_is_migrated_by_the_edition_of_its_version() {
    let mut mesh = Mesh::upgraded(&[None, Some("edition: v0.3"), Some("edition: v0.5")]);
    mesh.migrate();
    for (target, ipv6, links) in [
        (1, Some(false), Some(false)),
        (2, None, Some(false)),
        (3, None, None),
    ] {
        mesh.roll_back(target);
        let defaults = mesh.defaults();
        assert_eq!(
            (defaults.bind_ipv6, defaults.links_leave_root),
            (ipv6, links)
        );
        let stored = mesh.stored(CLUSTER);
        assert!(stored.contains(&format!("10.0.0.1:{target}")));
        assert_eq!(stored.contains("1024"), target < 3);
        assert!(!is_pending(&mesh.image()));
    }
}

#[test]
fn a_rollback_before_the_migration_stores_nothing_that_0_6_would_reject() {
    let mut mesh = Mesh::upgraded(&[Some("edition: v0.3"), Some("edition: v0.4")]);
    mesh.set_version(PREVIOUS);
    mesh.roll_back(1);
    assert!(mesh.stored(DEFAULTS).contains("v0.3"));
    assert_eq!(mesh.defaults().links_leave_root, Some(false));
}

#[test]
fn an_older_edition_can_be_repeated_until_the_migration_but_never_chosen() {
    let mut mesh = Mesh::upgraded(&[Some("edition: v0.4")]);
    mesh.put(DEFAULTS, "{edition: v0.4, trusted_hops: 1}")
        .unwrap();
    mesh.put(DEFAULTS, "trusted_hops: 2").unwrap();
    assert!(mesh.stored(DEFAULTS).contains("v0.4"));
    assert!(mesh.put(DEFAULTS, "edition: v0.3").is_err());
    mesh.migrate();
    let refusal = mesh.put(DEFAULTS, "edition: v0.4").unwrap_err();
    assert!(refusal.contains("`lenient_urls: false`"), "{refusal}");
    mesh.put(DEFAULTS, "edition: v0.5").unwrap();
}

#[test]
fn the_two_settings_outlast_an_omission_and_block_a_downgrade_until_they_are_lifted() {
    let mut mesh = Mesh::upgraded(&[None]);
    mesh.migrate();
    let downgrade = |mesh: &Mesh| {
        let (version, downgrade) = (PREVIOUS, true);
        let command = Command::SetClusterVersion(SetVersionOp { version, downgrade });
        mesh.admission().admit(&mesh.image(), command)
    };
    mesh.put(DEFAULTS, "edition: v0.5").unwrap();
    let defaults = mesh.defaults();
    assert_eq!(defaults.bind_ipv6, Some(false));
    assert_eq!(defaults.links_leave_root, Some(false));
    assert!(downgrade(&mesh).unwrap_err().message.contains("`true`"));
    assert_eq!(first_edition_for_0_6(&mesh.image()), OLDEST);

    mesh.put(DEFAULTS, "{bind_ipv6: true, links_leave_root: true}")
        .unwrap();
    mesh.put(DEFAULTS, "trusted_hops: 0").unwrap();
    downgrade(&mesh).unwrap();
    assert_eq!(first_edition_for_0_6(&mesh.image()), CURRENT);
}

#[test]
fn files_that_lack_the_listed_namespaces_are_refused_instead_of_cutting_them_off() {
    const SERVICE: &str = "pay/Service/api";
    let mut mesh = Mesh::upgraded(&[]);
    let host = "{domains: [shop.test], routes: [{to: {service: pay/api}}]}";
    mesh.store.set(&BTreeMap::from([
        canonical(SERVICE, "ports: [80]"),
        canonical("pay/Authorization/all", "allow: [{from: [edge]}]"),
        canonical("shop/VirtualHost/web", host),
    ]));
    mesh.migrate();
    let refusal = mesh.put(SERVICE, "ports: [80]").unwrap_err();
    assert!(refusal.contains("`edge_namespaces`"), "{refusal}");
    mesh.put(SERVICE, "{ports: [80], edge_namespaces: []}")
        .unwrap();
    assert!(mesh.stored(SERVICE).contains("withdrawn_namespaces"));
}

#[test]
fn the_commit_waits_for_every_node_and_for_a_rollout() {
    let mut mesh = Mesh::upgraded(&[None]);
    assert!(migrator::may_commit(&mesh.image(), Some(Version::CURRENT)));
    assert!(!migrator::may_commit(&mesh.image(), Some(PREVIOUS)));
    mesh.set_version(PREVIOUS);
    assert!(!migrator::may_commit(&mesh.image(), None));

    let mut mesh = Mesh::upgraded(&[None]);
    let staged = ChangeRequest {
        delivery: Delivery::Default {
            rollout: true,
            confirm_within: None,
        },
        ..ChangeRequest::default()
    };
    let put = PutOp::new(key(CLUSTER), cluster(2));
    mesh.write(Command::Put(put), &staged).unwrap();
    assert!(!migrator::may_commit(&mesh.image(), None));
    let (txn, request) = migrator::plan(&mesh.image()).unwrap();
    assert!(mesh.write(Command::Txn(txn), &request).is_err());
    // The nodes that wait for the roll-out run a migrated config too.
    let cached = mesh.cache.at_least(&mesh.image()).clone();
    assert!(cached.served().all(|config| config.set.len() == 2));
    assert_eq!(cached.served().count(), 2);
}

impl Mesh {
    fn add_agent(&mut self) {
        let record = IdentityRecord {
            id: IdentityId::generate(),
            role: Role::Agent,
            name: "a1".parse().unwrap(),
            labels: BTreeMap::new(),
            public_key: KeyPair::generate().public_key(),
            hosts: Vec::new(),
            node_id: None,
            addresses: Addresses::default(),
            token_id: None,
            created_at: 0,
        };
        let change = Change::new().put(&record_key::identity(record.id), &record, None);
        let proposal = Proposal::internal(change.into_command());
        self.store.machine.apply(&proposal).result.unwrap();
    }
}

#[test]
fn a_migration_that_changes_nothing_adds_no_version() {
    let mut mesh = Mesh::upgraded(&[Some("trusted_hops: 1")]);
    let change = Change::new().put(FIRST_EDITION, &CURRENT, None);
    let recorded = mesh
        .store
        .machine
        .apply(&Proposal::internal(change.into_command()));
    recorded.result.unwrap();
    mesh.add_agent();
    mesh.migrate();
    assert_eq!(mesh.image().config_revision(), ConfigRevision(1));
}

#[test]
fn only_in_a_mesh_with_agents_do_services_keep_their_keys_there() {
    const NOTES: &str = "default/Service/notes";
    for has_agent in [false, true] {
        let mut mesh = Mesh::upgraded(&[]);
        mesh.store.set(&BTreeMap::from([
            canonical(DEFAULTS, "edition: v0.5"),
            canonical(NOTES, "keys: true"),
            canonical("default/Service/web", "ports: [80]"),
        ]));
        if has_agent {
            mesh.add_agent();
        }
        assert!(agents_get_all_secrets(&mesh.image()));
        mesh.migrate();
        assert!(!agents_get_all_secrets(&mesh.image()));
        assert_eq!(mesh.stored(NOTES).contains(r#""nodes":"all""#), has_agent);
        assert!(!mesh.stored("default/Service/web").contains("nodes"));

        // A rollback migrates only the versions that need it.
        mesh.put(NOTES, "keys: true").unwrap();
        mesh.roll_back(1);
        assert_eq!(mesh.stored(NOTES).contains("nodes"), has_agent);
        mesh.roll_back(3);
        assert!(!mesh.stored(NOTES).contains("nodes"));
    }
}
