//! Keeps the static instances that the config places on this node in the table of instances.

mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use node_base::state::active_config::ActiveConfig;
use proxy_config::Address;
use proxy_config::compiled::{CompiledConfig, ResourceName, Service, TargetNode};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::catalog::label_map;
use crate::certificates::{CertificateKeeper, Hold};
use crate::instances::{InstanceSpec, LocalInstance, LocalInstances, OfferedPort};
use crate::permission::LocalUser;
use crate::static_owner::StaticOwner;
use survey::survey;

/// The wait after an instance could not be added.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the kernel is asked where an instance listens.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the requests of an instance that left the config count as in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Each instance's latest definition. Dropping a sender drains its instance.
type Definitions = BTreeMap<Address, watch::Sender<InstanceSpec>>;

/// Follows the config, with one task per instance.
#[derive(Clone)]
pub(crate) struct StaticInstances {
    pub(crate) instances: LocalInstances,
    pub(crate) certificates: CertificateKeeper,
}

impl StaticInstances {
    /// Never returns.
    pub(crate) async fn run(
        self,
        node: TargetNode,
        mut active: watch::Receiver<Arc<ActiveConfig>>,
    ) {
        let mut previous = Arc::<CompiledConfig>::default();
        let mut services: BTreeMap<ResourceName, Definitions> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            let config = Arc::clone(&active.borrow_and_update().compiled.config);
            for change in config.services.changed_since(&previous.services) {
                let before = change.before.and_then(|it| services.remove(&it.name));
                let Some(service) = change.after else {
                    continue;
                };
                let (mut before, mut now) = (before.unwrap_or_default(), Definitions::new());
                for spec in specs(service, &node) {
                    let sender = before.remove(&spec.address).unwrap_or_else(|| {
                        let (sender, definition) = watch::channel(spec.clone());
                        tasks.spawn(self.clone().host(definition, active.clone()));
                        sender
                    });
                    let address = spec.address.clone();
                    sender.send_replace(spec);
                    now.insert(address, sender);
                }
                services.insert(service.name.clone(), now);
            }
            previous = config;
            while tasks.try_join_next().is_some() {}
            if active.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Keeps one instance in the table until its definition is dropped, except while another user
    /// listens on its address.
    async fn host(
        self,
        mut definition: watch::Receiver<InstanceSpec>,
        active: watch::Receiver<Arc<ActiveConfig>>,
    ) {
        let InstanceSpec {
            service, address, ..
        } = definition.borrow().clone();
        let hold = self.certificates.hold(service.clone(), LocalUser::root());
        let owner = StaticOwner {
            service,
            address,
            active,
        };
        let latest = definition.clone();
        loop {
            let add = async {
                owner.released().await;
                self.add(&hold, &latest, &owner).await
            };
            let instance = tokio::select! {
                instance = add => instance,
                () = async { while definition.changed().await.is_ok() {} } => return,
            };
            tokio::select! {
                () = follow(&instance, &mut definition, &owner) => return,
                () = owner.taken() => {}
            }
        }
    }

    /// Waits for the certificate, and then until the instance can be added.
    async fn add(
        &self,
        hold: &Hold,
        definition: &watch::Receiver<InstanceSpec>,
        owner: &StaticOwner,
    ) -> LocalInstance {
        let mut logged = None;
        loop {
            let usable = hold.usable().await.map_err(|error| error.to_string());
            let spec = definition.borrow().clone();
            let spec = survey(spec, &owner.active).await;
            let service = spec.service.clone();
            let add = |()| self.instances.add_static(spec).map_err(|it| it.to_string());
            match usable.and_then(add) {
                Ok(instance) => return instance,
                Err(error) if logged.as_ref() == Some(&error) => {}
                Err(error) => {
                    tracing::warn!(%service, %error, "failed to add a static instance");
                    logged = Some(error);
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Applies changes of the definition and of the instance's sockets, and drains the instance once the
/// definition is dropped.
async fn follow(
    instance: &LocalInstance,
    definition: &mut watch::Receiver<InstanceSpec>,
    owner: &StaticOwner,
) {
    loop {
        let is_redefined = match timeout(SURVEY_INTERVAL, definition.changed()).await {
            Ok(Err(_)) => break,
            changed => changed.is_ok(),
        };
        let spec = definition.borrow().clone();
        if let Err(error) = instance.update(survey(spec, &owner.active).await)
            && is_redefined
        {
            let service = &owner.service;
            tracing::error!(%service, %error, "failed to update a static instance");
        }
    }
    drop(timeout(DRAIN_TIMEOUT, instance.drain()).await);
}

/// The static instances of `service` on `node`. Of two at one address, the later counts.
fn specs(service: &Service, node: &TargetNode) -> impl Iterator<Item = InstanceSpec> + use<> {
    let mut specs = BTreeMap::new();
    for instance in service.static_instances_on(&node.node, &node.labels) {
        let ports = instance.ports.iter().cloned();
        let ports = ports.map(|(name, address)| OfferedPort {
            name: Some(name),
            address,
            bound: None,
            owner: None,
        });
        let spec = InstanceSpec {
            other_ports: ports.collect(),
            name: instance.name.clone(),
            labels: label_map(&instance.labels),
            weight: instance.weight,
            ..InstanceSpec::new(
                service.name.clone(),
                instance.address.clone(),
                LocalUser::root(),
            )
        };
        specs.insert(instance.address.clone(), spec);
    }
    specs.into_values()
}
