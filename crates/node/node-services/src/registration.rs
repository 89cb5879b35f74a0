//! `skein.service.v1.Instances`: a server writes a node's instances below `/skein/endpoints/`.
//!
//! The keys and the lease follow from the caller's identity, so a node can change only its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control_api::service::instances_server::{Instances, InstancesServer};
use control_api::service::{self as api, RegisterRequest, RegisterResponse};
use node_base::blocking;
use node_config::cache::ConfigCache;
use node_trust::identity::authority::Authority;
use node_trust::identity::verifier::MeshCaller;
use proxy_config::compiled::{Instance, InstanceDetails, Labels, ResourceName};
use proxy_config::{Address, ConfigSet, Registration, check_registration, registration_key};
use rpc::MessageLimits;
use store_api::errors;
use store_mvcc::{
    Caller, Command, DeleteOp, GrantOp, Image, KeepAliveOp, KeyRange, Op, PutOp, TxnOp,
};
use store_server::LeaderDeadline;
use tonic::{Request, Response, Status};

use crate::ids::{instance_id, lease_id};
use crate::instances::INSTANCES_MAX;
use crate::permission::{self, Candidate, LocalUser};

/// How long registrations outlive their node's last call. It can be long, because gossip takes the
/// instances of a failed node out of rotation within seconds.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(120);
/// Enough for [`INSTANCES_MAX`] instances with the largest labels.
const MESSAGES: MessageLimits = MessageLimits {
    request: 4 << 20,
    answer: usize::MAX,
};
/// The most keys that one transaction changes.
const TRANSACTION_KEYS_MAX: usize = 64;

/// Registers the instances of nodes.
#[derive(Clone)]
pub struct RegistrationService {
    pub authority: Authority,
    pub config: ConfigCache,
}

/// The registrations that a request asks for and may have.
#[derive(Debug, Default)]
struct Plan {
    values: BTreeMap<Bytes, Bytes>,
    /// The key of each instance that is not refused, by its position in the request.
    keys: BTreeMap<u32, Bytes>,
    refusals: BTreeMap<u32, String>,
}

impl Instances for RegistrationService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let caller = request.extensions().get::<MeshCaller>().cloned();
        let caller = caller.ok_or_else(|| Status::unavailable("skein: this server is starting"))?;
        let request = request.into_inner();
        if request.instances.len() > INSTANCES_MAX {
            let message = format!("skein: a node may register at most {INSTANCES_MAX} instances");
            return Err(Status::invalid_argument(message));
        }
        let declared = request.node_labels.clone().into_iter().collect();
        let node = Candidate::of_identity(&caller.record, &declared);
        let lease = lease_id(&node.name);
        let image = self.authority.records.image().await?;
        let (config, current) = (self.config.clone(), image.clone());
        let plan = blocking::run(move || {
            let set = config.at_least(&current).for_node(&node.name).set.clone();
            Plan::new(&set, &node, &request)
        });
        let mut plan = plan.await;
        if let Err(status) = self.write(&image, lease, plan.values.clone()).await {
            if status.message() != errors::no_space().message() {
                return Err(status);
            }
            // Instances that have ended must still be removed.
            let image = self.authority.records.image().await?;
            plan.keep_stored(&image, lease);
            self.write(&image, lease, plan.values).await?;
        }
        Ok(Response::new(RegisterResponse {
            refusals: plan.refusals.into_iter().collect(),
        }))
    }
}

impl RegistrationService {
    pub fn into_server(self) -> InstancesServer<Self> {
        InstancesServer::new(self).with_limits(MESSAGES)
    }

    /// Makes `values` the keys of `lease`, and renews it.
    async fn write(
        &self,
        image: &Image,
        lease: i64,
        values: BTreeMap<Bytes, Bytes>,
    ) -> Result<(), Status> {
        // The leader treats a follower's `Caller::Internal` as anonymous, except for records.
        let root = Caller::certified("root");
        for command in commands(image, lease, values) {
            let deadline = LeaderDeadline::internal(&self.authority.limits);
            let writer = self.authority.server.writer();
            writer.submit(&root, command, deadline).await?;
        }
        Ok(())
    }
}

impl Plan {
    fn new(config: &ConfigSet, node: &Candidate, request: &RegisterRequest) -> Self {
        let mut plan = Self::default();
        for (index, instance) in (0..).zip(&request.instances) {
            match key_value(config, node, request, instance) {
                Ok((key, value)) => {
                    plan.keys.insert(index, key.clone().into());
                    plan.values.insert(key.into(), value.into());
                }
                Err(refusal) => drop(plan.refusals.insert(index, refusal)),
            }
        }
        plan
    }

    /// Refuses the instances that a full store does not hold yet, and leaves the others unchanged.
    fn keep_stored(&mut self, image: &Image, lease: i64) {
        for (index, key) in &self.keys {
            if let Some(stored) = image.get(key).filter(|it| it.lease == lease) {
                self.values.insert(key.clone(), stored.shared_value());
            } else {
                self.values.remove(key);
                let refusal = "the store is full; see `skein doctor`";
                self.refusals.insert(*index, refusal.to_owned());
            }
        }
    }
}

/// The registration of one instance, or why it is refused.
fn key_value(
    config: &ConfigSet,
    node: &Candidate,
    request: &RegisterRequest,
    instance: &api::Instance,
) -> Result<(String, String), String> {
    let (Some(service), Some(user)) = (&instance.service, &instance.user) else {
        return Err("the instance has no service or no user".to_owned());
    };
    let service = ResourceName {
        namespace: service.namespace.as_str().into(),
        name: service.name.as_str().into(),
    };
    permission::check_stored(config, &service, node, &LocalUser::from_api(user))
        .map_err(|refusal| refusal.to_string())?;
    let via = request.via.parse::<SocketAddr>();
    let via = via.map_err(|error| format!("the node's service port: {error}"))?;
    let address = instance.address.parse::<Address>();
    let address = address.map_err(|error| error.to_string())?;
    let id = instance_id(&node.name, &address);
    let key = registration_key(&service, &id);
    let mut labels = instance.labels.clone().into_iter().collect();
    let details = InstanceDetails::take_labels(&mut labels)
        .ok_or("the name or a port of the instance is invalid")?;
    let labels = Labels::from(&labels);
    let zone = (!request.zone.is_empty()).then(|| Arc::from(request.zone.as_str()));
    let located = Instance {
        id,
        node: node.name.clone(),
        via,
        address,
        details,
    };
    let value = Registration::of_instance(located, instance.weight, zone, labels).to_value();
    // Admission would refuse the whole transaction.
    match check_registration(key.as_bytes(), value.as_bytes()) {
        Some(error) => Err(error.to_string()),
        None => Ok((key, value)),
    }
}

/// The commands that make `values` the keys of `lease`. Unchanged keys are not written again, so a
/// renewal creates no revision.
fn commands(image: &Image, lease: i64, values: BTreeMap<Bytes, Bytes>) -> Vec<Command> {
    let ttl = LEASE_TTL.as_secs().cast_signed();
    let mut commands = Vec::new();
    // A client may have granted this id with a shorter TTL.
    let is_kept = !values.is_empty() && image.lease(lease).is_some_and(|it| it.ttl >= ttl);
    if is_kept {
        commands.push(Command::KeepAlive(KeepAliveOp {
            ids: vec![lease],
            age_ms: 0,
        }));
    } else {
        commands.extend(image.lease(lease).map(|_| Command::Revoke { lease }));
        commands.extend((!values.is_empty()).then_some(Command::Grant(GrantOp {
            id: lease,
            ttl,
            age_ms: 0,
        })));
    }
    let is_stored = |key: &Bytes, value: &Bytes| {
        let stored = image.get(key);
        is_kept && stored.is_some_and(|it| it.lease == lease && it.value() == *value)
    };
    let changed = values.iter().filter(|(key, value)| !is_stored(key, value));
    let puts = changed.map(|(key, value)| {
        Op::Put(PutOp {
            lease,
            ..PutOp::new(key.clone(), value.clone())
        })
    });
    let gone = (image.lease_keys(lease)).filter(|key| is_kept && !values.contains_key(*key));
    let deletes = gone.map(|key| Op::Delete(DeleteOp::new(KeyRange::key(key.clone()))));
    let ops: Vec<Op> = puts.chain(deletes).collect();
    commands.extend(ops.chunks(TRANSACTION_KEYS_MAX).map(|ops| {
        Command::Txn(TxnOp {
            compares: Vec::new(),
            success: ops.to_vec(),
            failure: Vec::new(),
        })
    }));
    commands
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal, TickOp};

    use super::*;

    const CONFIG: &str = "{kind: Service, name: api}\n---\n\
                          {kind: Service, name: db, nodes: {tier: data}, user: 70}";

    fn instance(service: &str, address: &str, uid: u32) -> api::Instance {
        let user = LocalUser {
            uid,
            name: None,
            runs_node: false,
        };
        api::Instance {
            service: Some(api::ServiceName {
                namespace: "default".to_owned(),
                name: service.to_owned(),
            }),
            address: address.to_owned(),
            user: Some(user.to_api()),
            weight: 1,
            ..api::Instance::default()
        }
    }

    fn plan(node: &str, tier: &str, instances: Vec<api::Instance>) -> Plan {
        let documents = proxy_config::parse_documents("in", CONFIG).unwrap();
        let node = Candidate {
            name: node.parse().unwrap(),
            labels: [("tier".to_owned(), tier.to_owned())].into(),
        };
        let request = RegisterRequest {
            via: "10.0.0.1:7948".to_owned(),
            instances,
            ..RegisterRequest::default()
        };
        Plan::new(&documents.into_iter().collect(), &node, &request)
    }

    /// Registers `api` at these ports, and returns the number of keys in the store.
    fn register(machine: &mut Machine, node: &str, ports: &[u16]) -> usize {
        let at = |port| instance("api", &format!("127.0.0.1:{port}"), 0);
        let values = plan(node, "web", ports.iter().map(at).collect()).values;
        for command in commands(&machine.image(), lease_id(&node.parse().unwrap()), values) {
            machine.apply(&Proposal::internal(command)).result.unwrap();
        }
        machine.image().len()
    }

    #[test]
    fn a_refused_instance_does_not_affect_the_others() {
        let instances = vec![
            instance("api", "127.0.0.1:80", 0),
            instance("api", "127.0.0.1:81", 70),
            instance("db", "unix:/run/db", 70),
            instance("db", "127.0.0.1:82", 71),
            instance("absent", "127.0.0.1:80", 0),
            instance("api", "example.com:80", 0),
            api::Instance::default(),
        ];
        for (tier, expected) in [("data", &[1, 3, 4, 5, 6][..]), ("web", &[1, 2, 3, 4, 5, 6])] {
            let Plan {
                values, refusals, ..
            } = plan("n1", tier, instances.clone());
            assert_eq!(Vec::from_iter(refusals.into_keys()), expected);
            assert_eq!(values.len() + expected.len(), instances.len());
        }
    }

    #[test]
    fn a_node_replaces_only_its_own_keys_and_a_renewal_writes_none() {
        let mut machine = Machine::new();
        assert_eq!(register(&mut machine, "n1", &[80, 81]), 2);
        assert_eq!(register(&mut machine, "n2", &[80]), 3);
        let revision = machine.image().revision();
        assert_eq!(register(&mut machine, "n1", &[80, 81]), 3);
        assert_eq!(machine.image().revision(), revision);
        assert_eq!(register(&mut machine, "n1", &[82]), 2);
        assert_eq!(register(&mut machine, "n1", &[]), 1);
        assert_eq!(machine.image().lease_count(), 1);
    }

    #[test]
    fn a_full_store_refuses_only_new_instances_and_still_removes_old_ones() {
        let (mut machine, lease) = (Machine::new(), lease_id(&"n1".parse().unwrap()));
        register(&mut machine, "n1", &[80, 81]);
        let ports = ["127.0.0.1:82", "127.0.0.1:81"];
        let mut plan = plan("n1", "web", ports.map(|it| instance("api", it, 0)).into());
        let image = machine.image();
        plan.keep_stored(&image, lease);
        assert_eq!(Vec::from_iter(plan.refusals.into_keys()), [0]);
        for command in commands(&image, lease, plan.values) {
            assert!(!image.could_grow(&command));
            machine.apply(&Proposal::internal(command)).result.unwrap();
        }
        let image = machine.image();
        assert_eq!(Vec::from_iter(image.lease_keys(lease)), [&plan.keys[&1]]);
    }

    #[test]
    fn a_renewal_extends_the_lease() {
        let mut machine = Machine::new();
        register(&mut machine, "n1", &[80]);
        register(&mut machine, "n2", &[80]);
        let revision = machine.image().revision();
        for second in 0..2 * LEASE_TTL.as_secs() {
            let tick = Command::Tick(TickOp {
                from_ms: second * 1000,
                advance_ms: 1000,
                term: 1,
            });
            machine.apply(&Proposal::internal(tick)).result.unwrap();
            register(&mut machine, "n1", &[80]);
        }
        // The only write is the expiry of `n2`.
        let image = machine.image();
        assert_eq!((image.len(), image.revision()), (1, revision + 1));
    }

    #[test]
    fn a_lease_that_a_client_granted_with_a_short_ttl_is_replaced() {
        let (mut machine, id) = (Machine::new(), lease_id(&"n1".parse().unwrap()));
        let grant = Command::Grant(GrantOp {
            id,
            ttl: 2,
            age_ms: 0,
        });
        machine.apply(&Proposal::internal(grant)).result.unwrap();
        assert_eq!(register(&mut machine, "n1", &[80]), 1);
        let ttl = machine.image().lease(id).unwrap().ttl;
        assert_eq!(ttl.cast_unsigned(), LEASE_TTL.as_secs());
    }
}
