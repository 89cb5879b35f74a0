//! The leader renews the lease of an agent that serves calls but reaches no client port.
//!
//! Such an agent cannot deregister an instance, so callers depend on its verdicts. Only those of
//! cell 0 still arrive: the other cells report through the client port. Agents can forge gossip, so
//! the leader also dials the service port, at the address that the agent has registered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_gossip::{Liveness, Peer, Peers, Via};
use mesh_health::Verdict;
use mesh_identity::Role;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_config::cache::ConfigCache;
use node_trust::identity::authority::Authority;
use proxy_config::compiled::{Instance, ResourceName};
use proxy_config::{ConfigSet, Registration, parse_registration_key};
use proxy_server::is_instance_usable;
use store_mvcc::{Caller, Command, Image, KeepAliveOp};
use store_server::LeaderDeadline;
use tls::service::ServiceCertificates;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::ids::lease_id;
use crate::permission::{self, Candidate, LocalUser};
use crate::registration::LEASE_TTL;

const INTERVAL: Duration = Duration::from_secs(10);
/// A lease with less time left has missed several of its node's renewals.
const OVERDUE_BELOW: Duration = Duration::from_secs(LEASE_TTL.as_secs() * 2 / 3);
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that keeps the instances of such agents registered.
pub struct CutOffAgents {
    pub authority: Authority,
    pub config: ConfigCache,
    pub peers: watch::Receiver<Arc<Peers>>,
    pub certificates: ServiceCertificates,
}

/// An instance that gossip reports as healthy.
struct Claim {
    service: ResourceName,
    instance: Arc<Instance>,
}

impl CutOffAgents {
    /// Never returns.
    pub async fn run(self) {
        while_leader(self.authority.server.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        while term.sleep(INTERVAL).await {
            if let Err(status) = self.renew().await {
                let error = status.message();
                tracing::debug!(error, "failed to renew the instances of agents");
            }
        }
    }

    async fn renew(&self) -> Result<(), Status> {
        let (registry, config) = (self.authority.registry()?, self.config.clone());
        let image = self.authority.server.store().image();
        let peers = Arc::clone(&self.peers.borrow());
        let claims = blocking::run(move || {
            let agents = registry.nodes().filter(|it| it.role == Role::Agent);
            let claims = agents.filter_map(|agent| {
                let peer = peers.peer(agent.node_id?)?;
                is_overdue(&image, lease_id(&agent.name)).then_some(())?;
                let set = config.at_least(&image).for_node(&agent.name).set.clone();
                let node = Candidate::of_identity(agent, &BTreeMap::new());
                Claim::of(&image, &set, &node, peer)
            });
            Vec::from_iter(claims)
        });
        let claims = claims.await.into_iter();
        let confirmed = join_all(claims.map(|it| it.confirm(self.certificates.clone()))).await;
        let ids = Vec::from_iter(confirmed.into_iter().flatten());
        if !ids.is_empty() {
            let renewal = Command::KeepAlive(KeepAliveOp { ids, age_ms: 0 });
            let deadline = LeaderDeadline::internal(&self.authority.limits);
            let writer = self.authority.server.writer();
            writer.submit(&Caller::Internal, renewal, deadline).await?;
        }
        Ok(())
    }
}

impl Claim {
    /// A healthy instance of `node`, if all its instances may stay. One without a verdict may not:
    /// it would still get calls after it has stopped.
    fn of(image: &Image, config: &ConfigSet, node: &Candidate, peer: &Peer) -> Option<Self> {
        if peer.liveness != Liveness::Alive || peer.via != Via::Gossip || peer.foreign {
            return None;
        }
        let reports = peer.reports.clusters.iter();
        let verdicts: BTreeMap<&SocketAddr, &Verdict> =
            reports.flat_map(|(_, it)| &it.report.verdicts).collect();
        let mut claim = None;
        for key in image.lease_keys(lease_id(&node.name)) {
            let (service, id) = parse_registration_key(str::from_utf8(key).ok()?).ok()?;
            let registration = Registration::parse(&id, image.get(key)?.value()).ok()?;
            let instance = registration.endpoint.instance?;
            // The user is not stored. It was checked at the registration.
            permission::check_stored(config, &service, node, &LocalUser::root()).ok()?;
            if **verdicts.get(&instance.identity())? == Verdict::Healthy {
                claim = Some(Self { service, instance });
            }
        }
        claim
    }

    /// Returns the node's lease if it responds. Without a service certificate of its own, this
    /// server can only connect.
    async fn confirm(self, certificates: ServiceCertificates) -> Option<i64> {
        let Self { service, instance } = self;
        let name = instance.server_name(&service);
        let dial = async {
            TcpStream::connect(instance.via).await?;
            is_instance_usable(&certificates, instance.via, &service, &name).await
        };
        let is_usable = timeout(DIAL_TIMEOUT, dial).await.ok()?.ok()?;
        is_usable.then(|| lease_id(&instance.node))
    }
}

fn is_overdue(image: &Image, lease: i64) -> bool {
    let clock_ms = image.meta().lease_clock_ms;
    let left_ms = image.lease(lease).map(|it| it.remaining_ms(clock_ms));
    left_ms.is_some_and(|it| Duration::from_millis(it) < OVERDUE_BELOW)
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use mesh_gossip::NodeMetadata;
    use mesh_health::{PeerReports, ReceivedReport, Report};
    use proxy_config::compiled::{InstanceDetails, Labels};
    use proxy_config::registration_key;
    use store_mvcc::{GrantOp, Machine, Proposal, PutOp, TickOp};
    use tokio::net::TcpSocket;

    use super::*;
    use crate::ids::instance_id;

    const API: &str = "{kind: Service, name: api}";
    const HEALTHY: Option<Verdict> = Some(Verdict::Healthy);
    const UNHEALTHY: Option<Verdict> = Some(Verdict::Unhealthy);

    /// A node with one registered instance for each of its verdicts.
    struct Agent {
        machine: Machine,
        node: Candidate,
        peer: Peer,
    }

    impl Agent {
        fn new(via: SocketAddr, verdicts: &[Option<Verdict>]) -> Self {
            let node = Candidate {
                name: "a1".parse().unwrap(),
                labels: BTreeMap::new(),
            };
            let (mut machine, lease) = (Machine::new(), lease_id(&node.name));
            let mut apply = |it| machine.apply(&Proposal::internal(it)).result.unwrap();
            apply(Command::Grant(GrantOp {
                id: lease,
                ttl: LEASE_TTL.as_secs().cast_signed(),
                age_ms: 0,
            }));
            let service = ResourceName {
                namespace: "default".into(),
                name: "api".into(),
            };
            let mut report = Report::default();
            for (port, verdict) in (80..).zip(verdicts) {
                let address = format!("127.0.0.1:{port}").parse().unwrap();
                let instance = Instance {
                    id: instance_id(&node.name, &address),
                    node: node.name.clone(),
                    via,
                    address,
                    details: InstanceDetails::default(),
                };
                let key = registration_key(&service, &instance.id);
                let verdict = verdict.map(|it| (instance.identity(), it));
                report.verdicts.extend(verdict);
                let value = Registration::of_instance(instance, 1, None, Labels::default());
                apply(Command::Put(PutOp {
                    lease,
                    ..PutOp::new(key, value.to_value())
                }));
            }
            let (mut reports, received) = (PeerReports::default(), Instant::now());
            let report = ReceivedReport { report, received };
            reports
                .clusters
                .insert("default/service:api".into(), report);
            let identity = r#"{"node_id": "000000000000000a", "name": "a1"}"#;
            let peer = Peer {
                metadata: NodeMetadata::decode(identity, None).unwrap(),
                generation: 1,
                liveness: Liveness::Alive,
                since: SystemTime::UNIX_EPOCH,
                foreign: false,
                reports,
                via: Via::Gossip,
            };
            Self {
                machine,
                node,
                peer,
            }
        }

        fn with(verdicts: &[Option<Verdict>]) -> Self {
            Self::new(([127, 0, 0, 1], 7948).into(), verdicts)
        }

        fn claim(&self, config: &str) -> Option<Claim> {
            let documents = proxy_config::parse_documents("in", config).unwrap();
            let config = documents.into_iter().collect();
            Claim::of(&self.machine.image(), &config, &self.node, &self.peer)
        }
    }

    #[test]
    fn every_instance_needs_a_verdict_and_one_must_be_healthy() {
        for (verdicts, is_kept) in [
            (&[HEALTHY][..], true),
            (&[HEALTHY, UNHEALTHY], true),
            (&[UNHEALTHY, HEALTHY], true),
            (&[UNHEALTHY], false),
            (&[HEALTHY, None], false),
            (&[], false),
        ] {
            let claim = Agent::with(verdicts).claim(API);
            assert_eq!(claim.is_some(), is_kept, "{verdicts:?}");
        }
    }

    #[test]
    fn the_verdicts_of_a_lost_node_or_of_another_cell_do_not_count() {
        for (liveness, via) in [
            (Liveness::Down, Via::Gossip),
            (Liveness::Left, Via::Gossip),
            (Liveness::Alive, Via::Relay),
        ] {
            let mut agent = Agent::with(&[HEALTHY]);
            (agent.peer.liveness, agent.peer.via) = (liveness, via);
            assert!(agent.claim(API).is_none(), "{liveness:?} {via:?}");
        }
    }

    #[test]
    fn the_node_must_still_be_permitted_to_run_the_service() {
        for config in [
            "{kind: Service, name: other}",
            "{kind: Service, name: api, nodes: {tier: data}}",
        ] {
            assert!(Agent::with(&[HEALTHY]).claim(config).is_none(), "{config}");
        }
    }

    #[tokio::test]
    async fn gossip_alone_keeps_no_instance() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let agent = Agent::new(socket.local_addr().unwrap(), &[HEALTHY]);
        let confirm = || (agent.claim(API).unwrap()).confirm(ServiceCertificates::default());
        assert_eq!(confirm().await, None);
        let _listener = socket.listen(1).unwrap();
        assert_eq!(confirm().await, Some(lease_id(&agent.node.name)));
    }

    #[test]
    fn a_lease_that_its_node_renews_is_left_alone() {
        let mut agent = Agent::with(&[HEALTHY]);
        let lease = lease_id(&agent.node.name);
        for second in 0..60 {
            let is_overdue = is_overdue(&agent.machine.image(), lease);
            assert_eq!(is_overdue, second > 40, "after {second} s");
            let tick = Proposal::internal(Command::Tick(TickOp {
                from_ms: second * 1000,
                advance_ms: 1000,
                term: 1,
            }));
            agent.machine.apply(&tick).result.unwrap();
        }
    }
}
