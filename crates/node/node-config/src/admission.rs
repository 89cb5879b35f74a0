//! Config admission: the leader validates each config change before proposing it.
//!
//! Admission applies the command to a copy of the committed config, then links and compiles the
//! result, at a cost proportional to the change. It also validates endpoint registrations and
//! plugins, and seals the private keys of Secrets. It decides how the change is recorded in the
//! history, but never writes to the store.

mod canonical;
mod json_values;
mod key_grants;
#[cfg(test)]
mod less_permission;
mod older_agents;
mod overtaking;
mod protections;
mod recording;
mod running_instances;
mod wide_delete;

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use mesh_gossip::{Identity, Peers};
use model::{CONFIG_PREFIX, ENDPOINT_PREFIX, Version};
use node_trust::secrets::data_keys::DataKeys;
use node_trust::secrets::seal::{self, Purpose};
use proxy_config::migration::migrate;
use proxy_config::resource::Spec;
use proxy_config::{Change, ConfigSet, ResourceId, Validated, check_registration, newer_than};
use proxy_syntax::Diagnostic;
use store_api::refusal::ConfigDiagnostic;
use store_mvcc::{Command, DeleteOp, Image, KeyRange, Op, PutOp, TxnOp};
use store_server::{Admission, AdmissionError, Admitted, ChangeContext, KeyRules};
use tokio::sync::watch;
use tonic::Extensions;

pub(crate) use crate::admission::older_agents::oldest as oldest_node;
use crate::admission::protections::Protections;
use crate::admission::recording::Recording;
pub use crate::admission::running_instances::Confinement;
use crate::cache::{CachedConfig, ConfigCache};
use crate::history::{Author, ChangeRequest, Delivery, Retention};
use crate::{boundary, key_policy, migration, plugins};

/// The most errors listed in one rejection; the rest are only counted.
const REPORTED_ERRORS_MAX: usize = 20;

/// Admits a config change if the resulting config links and compiles.
#[derive(Debug)]
pub struct ConfigAdmission {
    cache: ConfigCache,
    keys: DataKeys,
    /// This node and the others.
    nodes: Option<(Identity, watch::Receiver<Arc<Peers>>)>,
}

/// What a valid change would do.
pub struct DryRun {
    pub is_staged: bool,
    /// The refusal that it gets until the active roll-out ends.
    pub must_wait: Option<String>,
    pub before: Validated,
    pub after: Validated,
}

impl ConfigAdmission {
    pub fn new(cache: ConfigCache, keys: DataKeys) -> Self {
        Self {
            cache,
            keys,
            nodes: None,
        }
    }

    /// Also takes the addresses of the nodes and the versions of agents into account.
    pub fn with_nodes(self, own: Identity, peers: watch::Receiver<Arc<Peers>>) -> Self {
        Self {
            nodes: Some((own, peers)),
            ..self
        }
    }

    /// Validates a change without preparing it for storage.
    pub fn dry_run(
        &self,
        image: &Image,
        command: Command,
        request: &ChangeRequest,
    ) -> Result<DryRun, AdmissionError> {
        let recording = Recording {
            image,
            request,
            retention: Retention::new(u64::MAX),
        };
        let command = seal::seal_secrets(&self.keys, image, command, Purpose::DryRun)?;
        let Prepared { command, branches } = self.validate(image, command, request)?;
        let mut must_wait = None;
        let is_version = match recording.history(&command, &branches) {
            Err(refusal) if refusal.must_wait => {
                must_wait = Some(refusal.message);
                true
            }
            history => history?.is_some_and(|history| history.success.is_some()),
        };
        let success = branches.into_iter().next().unwrap_or_default();
        Ok(DryRun {
            is_staged: is_version && recording.is_staged(&success),
            must_wait,
            after: success.linked.unwrap_or_else(|| success.base.clone()),
            before: success.base,
        })
    }
}

impl Admission for ConfigAdmission {
    fn admit(&self, image: &Image, command: Command) -> Result<Command, AdmissionError> {
        Ok(self
            .prepare(image, command, &ChangeRequest::default())?
            .command)
    }

    fn admit_change(
        &self,
        image: &Image,
        command: Command,
        context: Option<&ChangeContext>,
        quota_bytes: u64,
    ) -> Result<Admitted, AdmissionError> {
        let request = context.map(ChangeRequest::from_context).transpose()?;
        let request = request.unwrap_or_default();
        let recording = Recording {
            image,
            request: &request,
            retention: Retention::new(quota_bytes),
        };
        recording.check_request()?;
        let Prepared { command, branches } = self.prepare(image, command, &request)?;
        let history = recording.history(&command, &branches)?;
        Ok(Admitted { command, history })
    }

    fn may_be_slow(&self, command: &Command) -> bool {
        plugins::admission::may_load_module(command)
    }

    fn context_of(&self, call: &Extensions) -> Option<ChangeContext> {
        let request = ChangeRequest {
            author: Author::of(call, ""),
            is_manual: true,
            ..ChangeRequest::default()
        };
        Some(request.to_context())
    }

    fn key_rules(&self, stored: &[u8]) -> KeyRules {
        key_policy::rules(stored)
    }

    fn keys_prefix(&self, key: &[u8], stored: &[u8]) -> Option<String> {
        let id = ResourceId::from_key(str::from_utf8(key).ok()?)?;
        let config = ConfigSet::default().replaced([(key, stored, 0)]);
        match &config.resource(&id)?.spec {
            Spec::Service(spec) => spec.keys_home(&id.name).map(|it| it.prefix),
            _ => None,
        }
    }

    fn login_of<'a>(&self, call: &'a Extensions) -> Option<&'a str> {
        Author::login(call)
    }

    fn seal_for_forwarding(&self, command: Command) -> Command {
        seal::seal_for_forwarding(&self.keys, command)
    }
}

/// A valid command in the form in which it is stored.
struct Prepared {
    command: Command,
    branches: Vec<Branch>,
}

/// The operations of a put, a delete or one branch of a transaction, and their effect.
#[derive(Default)]
struct Branch {
    ops: Vec<Op>,
    before: ConfigSet,
    /// The last committed config that linked, which is normally `before`.
    base: Validated,
    after: ConfigSet,
    /// `after`, if the operations touch the config.
    linked: Option<Validated>,
}

impl ConfigAdmission {
    fn prepare(
        &self,
        image: &Image,
        command: Command,
        request: &ChangeRequest,
    ) -> Result<Prepared, AdmissionError> {
        let admit = |command| -> Result<Prepared, AdmissionError> {
            let command = seal::seal_secrets(&self.keys, image, command, Purpose::Store)?;
            let command = canonical::start_faults(image, command, SystemTime::now());
            self.validate(image, command, request)
        };
        // Values nearly always arrive in canonical form, so rewrite them only after a rejection.
        admit(command.clone()).or_else(|refusal| match canonical::rewrite(&self.keys, command) {
            Ok(Some(rewritten)) => admit(rewritten),
            Ok(None) => Err(refusal),
            Err(errors) => Err(refusal_for(&errors)),
        })
    }

    /// Validates the success branch and, for a transaction, the failure branch.
    fn validate(
        &self,
        image: &Image,
        mut command: Command,
        request: &ChangeRequest,
    ) -> Result<Prepared, AdmissionError> {
        check_versions(image, &command)?;
        check_registrations(&command)?;
        let written = match &command {
            Command::Put(put) => vec![vec![Op::Put(put.clone())]],
            Command::Delete(delete) => vec![vec![Op::Delete(delete.clone())]],
            Command::Txn(txn) => vec![txn.success.clone(), txn.failure.clone()],
            _ => Vec::new(),
        };
        let (protections, mut branches) = (Protections::new(image, request), Vec::new());
        for mut ops in written {
            protections.keep(&mut ops);
            branches.push(self.validate_branch(image, ops, request, &protections)?);
        }
        match (&mut command, &branches[..]) {
            (Command::Txn(txn), [success, failure]) => {
                txn.success.clone_from(&success.ops);
                txn.failure.clone_from(&failure.ops);
            }
            (Command::Put(put), [only]) => {
                if let [Op::Put(completed)] = &only.ops[..] {
                    put.clone_from(completed);
                }
            }
            _ => {}
        }
        Ok(Prepared { command, branches })
    }

    /// Validates the state that `ops` would produce from the committed one.
    fn validate_branch(
        &self,
        image: &Image,
        mut ops: Vec<Op>,
        request: &ChangeRequest,
        protections: &Protections<'_>,
    ) -> Result<Branch, AdmissionError> {
        let delivery = request.delivery;
        let mut newest = self.cache.at_least(image);
        // In a conflict, the changed resource must get the error. So compare with the committed
        // config, not with the last one admitted here (of which a new leader has none).
        let (committed, before) = (newest.set.clone(), newest.checked.clone());
        wide_delete::check(image, &ops)?;
        let stored = apply_ops(&newest, image, &ops, delivery)?;
        if let Some(stored) = &stored {
            protections.check_defaults([&newest.stored, stored])?;
        }
        let after = stored.map(|stored| {
            let set = migrate(&stored, migration::first_edition_after(image, delivery));
            // A dry run has usually just linked the same config.
            let known = newest.expected.as_ref().filter(|it| it.is_same_as(&set));
            known.unwrap_or(&before).next(&set)
        });
        let after = after.transpose().map_err(|errors| refusal_for(&errors))?;
        if after.is_some() {
            newest.expected.clone_from(&after);
        }
        // Loading a module takes long, and the reconciler needs the cache.
        drop(newest);
        let config = after.as_ref().map_or(&committed, Validated::resources);
        reject_any(&plugins::admission::check_chunk_writes(image, &ops, config))?;
        if let Some(after) = &after {
            if protections.withdraw(&mut ops, [&before, after]) {
                return self.validate_branch(image, ops, request, protections);
            }
            reject_any(&plugins::admission::check_config(image, &before, after))?;
            let peers = self.nodes.as_ref().map(|it| it.1.borrow().clone());
            let others = peers.iter().flat_map(|it| it.iter());
            let others = others.filter_map(|it| (!it.foreign).then_some(&it.metadata.identity));
            let nodes = Vec::from_iter(self.nodes.iter().map(|it| &it.0).chain(others));
            reject_any(&boundary::check(image, request, [&before, after], &nodes))?;
            let configs = [before.resources(), after.resources()];
            reject_any(&key_grants::check(image, &request.author, configs))?;
            reject_any(&json_values::check(image, request, configs))?;
            // A rollback restores a config that the listeners have served before.
            if !delivery.is_rollback() {
                reject_any(&after.hosts_exposed_since(&before))?;
                reject_any(&after.foreign_edge_routes_since(&before))?;
                if request.restored.is_none() {
                    reject_any(&after.exposures_since(&before))?;
                    reject_any(&running_instances::check(image, configs))?;
                }
                if let Some(peers) = peers {
                    reject_any(&older_agents::check(&peers, image, &ops))?;
                }
            }
        }
        Ok(Branch {
            ops,
            after: config.clone(),
            before: committed,
            base: before,
            linked: after,
        })
    }
}

/// Rejects kinds and fields that are newer than the cluster version. For a change of the cluster
/// version, such as a downgrade, checks all stored config against the target version.
fn check_versions(image: &Image, command: &Command) -> Result<(), AdmissionError> {
    let cluster_version = image.cluster_version();
    let mut errors = Vec::new();
    let mut check = |version: Version, key: &[u8], value: &[u8]| {
        if is_config(key) {
            errors.extend(newer_than(version, &String::from_utf8_lossy(key), value));
        }
    };
    match command {
        Command::Put(put) => check(cluster_version, &put.key, &put.value),
        Command::Txn(txn) => {
            for op in txn.success.iter().chain(&txn.failure) {
                if let Op::Put(put) = op {
                    check(cluster_version, &put.key, &put.value);
                }
            }
        }
        Command::SetClusterVersion(op) => {
            for kv in image.live(&KeyRange::prefix(CONFIG_PREFIX)) {
                check(op.version, kv.key(), kv.value());
            }
            errors.iter_mut().for_each(protections::explain_downgrade);
            errors.extend(key_grants::check_downgrade(image, op.version));
        }
        _ => {}
    }
    reject_any(&errors)
}

/// Rejects invalid endpoint registrations in any branch of a transaction.
fn check_registrations(command: &Command) -> Result<(), AdmissionError> {
    let mut errors = Vec::new();
    match command {
        Command::Put(put) => errors.extend(registration_error(put)),
        Command::Txn(txn) => collect_registration_errors(txn, &mut errors),
        _ => {}
    }
    reject_any(&errors)
}

fn collect_registration_errors(txn: &TxnOp, errors: &mut Vec<Diagnostic>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => errors.extend(registration_error(put)),
            Op::Txn(nested) => collect_registration_errors(nested, errors),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
}

fn registration_error(put: &PutOp) -> Option<Diagnostic> {
    let written = put.key.starts_with(ENDPOINT_PREFIX.as_bytes()) && !put.ignore_value;
    written
        .then(|| check_registration(&put.key, &put.value))
        .flatten()
}

/// Applies `ops` to a copy of the stored config. Returns `None` if they do not touch the config.
fn apply_ops(
    newest: &CachedConfig,
    image: &Image,
    ops: &[Op],
    delivery: Delivery,
) -> Result<Option<ConfigSet>, AdmissionError> {
    // A dry run has usually just parsed the same values.
    let known = newest.expected.as_ref().map(Validated::resources);
    let known = known.cloned().unwrap_or_default();
    let mut set = newest.stored.clone();
    let mut touched = false;
    for op in ops {
        match op {
            Op::Put(put) if is_config(&put.key) => {
                set = put_into(set, put, delivery, &known)?;
                touched = true;
            }
            Op::Delete(delete) if delete.range.intersects_prefix(CONFIG_PREFIX.as_bytes()) => {
                set = delete_from(set, image, delete);
                touched = true;
            }
            Op::Txn(nested) if writes_config(nested) => {
                return Err(refusal(
                    "a nested transaction cannot write config; move the write to the outer \
                     transaction",
                ));
            }
            Op::Range(_) | Op::Put(_) | Op::Delete(_) | Op::Txn(_) => {}
        }
    }
    Ok(touched.then_some(set))
}

fn put_into(
    mut set: ConfigSet,
    put: &PutOp,
    delivery: Delivery,
    known: &ConfigSet,
) -> Result<ConfigSet, AdmissionError> {
    if is_config(&put.key) && put.lease != 0 {
        let key = String::from_utf8_lossy(&put.key);
        return Err(refusal(&format!(
            "{key}: config cannot have a lease; write it without one"
        )));
    }
    if is_config(&put.key) && !put.ignore_value {
        let id = ResourceId::from_key(&String::from_utf8_lossy(&put.key));
        let resource = |set: &ConfigSet| set.resource(id.as_ref()?).cloned();
        let before = resource(&set);
        let change = Change {
            key: &put.key,
            value: Some(&put.value),
            mod_revision: 0,
        };
        set.apply_reusing([change], known);
        // Skein 0.1 accepted fields that have no effect, so reject them only in a changed resource.
        // A rollback restores what was accepted before.
        let changed = resource(&set).filter(|after| before.as_ref() != Some(after));
        let new = changed.filter(|_| !delivery.is_rollback());
        let errors = new.map(|it| [it.ignored_fields(), it.file_errors()].concat());
        if let Some(errors) = errors.filter(|it| !it.is_empty()) {
            return Err(refusal_for(&errors));
        }
    }
    Ok(set)
}

fn delete_from(mut set: ConfigSet, image: &Image, delete: &DeleteOp) -> ConfigSet {
    let config = KeyRange::prefix(CONFIG_PREFIX);
    if !delete.range.intersects(&config) {
        return set;
    }
    let deleted: Vec<Bytes> = image
        .live(&delete.range)
        .filter(|kv| is_config(kv.key()))
        .map(|kv| kv.shared_key())
        .collect();
    set.apply(deleted.iter().map(|key| Change {
        key,
        value: None,
        mod_revision: 0,
    }));
    set
}

fn is_config(key: &[u8]) -> bool {
    key.starts_with(CONFIG_PREFIX.as_bytes())
}

fn writes_config(txn: &TxnOp) -> bool {
    txn.writes_below(CONFIG_PREFIX.as_bytes())
}

fn reject_any(errors: &[Diagnostic]) -> Result<(), AdmissionError> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(refusal_for(errors))
    }
}

fn refusal_for(errors: &[Diagnostic]) -> AdmissionError {
    let line = |error: &Diagnostic| ConfigDiagnostic {
        text: error.to_string(),
        referrer: error
            .is_unresolved
            .then(|| format!("{}: {}", error.resource, error.path)),
    };
    let mut lines = Vec::from_iter(errors.iter().take(REPORTED_ERRORS_MAX).map(line));
    if errors.len() > REPORTED_ERRORS_MAX {
        let more = errors.len() - REPORTED_ERRORS_MAX;
        lines.push(ConfigDiagnostic::new(format!("and {more} more errors")));
    }
    AdmissionError::listing(lines)
}

fn refusal(message: &str) -> AdmissionError {
    AdmissionError::new(message.to_owned())
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal};

    use super::*;

    fn put(kind: &str, name: &str, fields: &str) -> Command {
        let key = format!("/skein/config/default/{kind}/{name}");
        let value = format!(
            r#"{{"schema":1,"kind":"{kind}","namespace":"default","name":"{name}",{fields}}}"#
        );
        Command::Put(PutOp::new(key, value))
    }

    fn listener(name: &str) -> Command {
        put("Listener", name, r#""bind":":8080","protocol":"http""#)
    }

    fn apply(machine: &mut Machine, command: Command) {
        let outcome = machine.apply(&Proposal {
            config_guard: Some(machine.image().config_revision()),
            ..Proposal::new(command)
        });
        outcome.result.expect("applied");
    }

    /// On a new leader, or in the first dry run, the cache is still empty.
    #[test]
    fn a_conflict_is_attributed_to_the_changed_resource() {
        let mut machine = Machine::new();
        apply(&mut machine, listener("web"));
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        // In name order `web` comes second, and would get the error.
        let refused = admission
            .admit(&machine.image(), listener("two"))
            .unwrap_err();
        assert!(
            refused.message.starts_with("Listener/two: bind: "),
            "{}",
            refused.message
        );
    }

    #[test]
    fn rejects_an_ineffective_field_unless_it_is_already_stored() {
        let fields =
            r#""domains":["*"],"routes":[{"respond":{"status":200},"grpc_timeout_max":"1s"}]"#;
        let host = put("VirtualHost", "v", fields);
        let mut machine = Machine::new();
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let refused = admission.admit(&machine.image(), host.clone()).unwrap_err();
        assert!(refused.message.contains("routes[0].grpc_timeout_max"));
        apply(&mut machine, host.clone());
        admission.admit(&machine.image(), listener("web")).unwrap();
        admission.admit(&machine.image(), host).unwrap();
    }

    #[test]
    fn registrations_may_have_leases_and_are_validated_in_every_branch() {
        let image = Machine::new().image();
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let put = |key: &'static str, value: &'static str| PutOp {
            lease: 7,
            ..PutOp::new(key, value)
        };
        let good = put("/skein/endpoints/default/web/1", "10.0.0.1:80");
        admission.admit(&image, Command::Put(good.clone())).unwrap();
        let bad = put("/skein/endpoints/default/web/2", "nowhere");
        let nested = TxnOp {
            failure: vec![Op::Put(bad.clone())],
            ..TxnOp::default()
        };
        let nested = TxnOp {
            success: vec![Op::Put(good), Op::Txn(Box::new(nested))],
            ..TxnOp::default()
        };
        for command in [Command::Put(bad), Command::Txn(nested)] {
            let refused = admission.admit(&image, command).unwrap_err().message;
            assert!(
                refused
                    .starts_with("endpoint web/2: \"nowhere\" is not an address to connect to; "),
                "{refused}"
            );
        }
        let stray = put("/skein/endpoints/web", "10.0.0.1:80");
        let refused = admission
            .admit(&image, Command::Put(stray))
            .unwrap_err()
            .message;
        assert!(
            refused.contains("/skein/endpoints/NAMESPACE/SERVICE/ID"),
            "{refused}"
        );
        // `ignore_value` keeps the stored value and changes only the lease.
        let kept = PutOp {
            ignore_value: true,
            ..put("/skein/endpoints/default/web/2", "")
        };
        admission.admit(&image, Command::Put(kept)).unwrap();
        let config = put("/skein/config/default/Cluster/web", "{}");
        let refused = admission
            .admit(&image, Command::Put(config))
            .unwrap_err()
            .message;
        assert!(refused.contains("cannot have a lease"), "{refused}");
    }

    #[test]
    fn validates_each_transaction_branch_independently() {
        let mut machine = Machine::new();
        apply(&mut machine, listener("web"));
        let delete = Op::Delete(DeleteOp::new(KeyRange::key(
            "/skein/config/default/Listener/web",
        )));
        let Command::Put(two) = listener("two") else {
            unreachable!("it is a put")
        };
        let two = Op::Put(two);
        let txn = |success: &[Op], failure: &[Op]| {
            Command::Txn(TxnOp {
                compares: Vec::new(),
                success: success.to_vec(),
                failure: failure.to_vec(),
            })
        };
        let admission = ConfigAdmission::new(ConfigCache::default(), DataKeys::for_test());
        let image = machine.image();
        let moved = [delete.clone(), two.clone()];
        admission
            .admit(&image, txn(&moved, std::slice::from_ref(&delete)))
            .unwrap();
        // The failure branch starts from the committed config, where the port is taken.
        let refused = admission.admit(&image, txn(&moved, &[two])).unwrap_err();
        assert!(
            refused.message.starts_with("Listener/two: bind: "),
            "{}",
            refused.message
        );
    }
}
