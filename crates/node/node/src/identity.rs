//! The parts that a node has only in a mesh with the built-in CA, and their tasks.

use std::sync::Arc;

use control_api::identity::enrollment_server::EnrollmentServer;
use control_api::identity::fleet_server::FleetServer;
use control_api::identity::identity_server::IdentityServer;
use lifecycle::{Shutdown, Tasks};
use mesh_gossip::Gossip;
use mesh_identity::{IdentityId, Role};
use node_agents::cells::assigner;
use node_api::ports::Guards;
use node_base::net::certificates::Certificates;
use node_base::options::NodeOptions;
use node_base::state::feed::FeedStatus;
use node_base::state::info::NodeInfo;
use node_base::state::record_cache::RecordCache;
use node_config::cache::ConfigCache;
use node_mesh::membership::secure::Enrolled;
use node_mesh::reports::Reporters;
use node_services::orphans;
use node_trust::identity::adoption::Transition;
use node_trust::identity::authority::Authority;
use node_trust::identity::enrollment::{EnrollmentService, ServedConfigs};
use node_trust::identity::founding::Founding;
use node_trust::identity::key_rotation::KeyRotation;
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::service::IdentityService;
use node_trust::identity::verifier::Verifier;
use node_trust::identity::{announcer, own_record, reaper, registry, removal};
use node_trust::records::Records;
use node_trust::secrets::data_keys::DataKeys;
use rpc::{MessageLimits, Services};
use store_server::StoreServer;
use tokio::sync::watch;

use crate::error::RunError;

/// `Enrollment` is open to anonymous callers, whose requests are small.
const ENROLLMENT_MESSAGES: MessageLimits = MessageLimits {
    request: 16 << 10,
    answer: usize::MAX,
};

/// A node's identity, for one run of the control plane.
pub(crate) struct NodeIdentity {
    pub(crate) local: LocalIdentity,
    verifier: Verifier,
    /// Set if the mesh is still adopting the built-in CA.
    pub(crate) transition: Option<Transition>,
    /// Set if this node has yet to finish founding the mesh.
    pub(crate) founding: Option<Founding>,
    /// Set on an agent.
    pub(crate) feed: Option<watch::Sender<FeedStatus>>,
}

/// What a server's authority uses besides the store.
#[derive(Clone, Copy)]
pub(crate) struct AuthorityHandles<'a> {
    pub(crate) info: &'a Arc<NodeInfo>,
    pub(crate) keys: &'a DataKeys,
    pub(crate) gossip: &'a Arc<Gossip>,
    pub(crate) reporters: &'a Reporters,
}

impl NodeIdentity {
    /// Loads the identity in the data directory; `None` in a mesh without the built-in CA.
    pub(crate) fn load(options: &NodeOptions) -> Result<Option<Self>, RunError> {
        let local = match LocalIdentity::load(options)? {
            Some(local) => local,
            None if options.has_builtin_ca => return Err(RunError::NoCredentials),
            None => return Ok(None),
        };
        let profile = local.profile();
        if profile.name != options.name {
            return Err(RunError::Renamed(profile.name.clone()));
        }
        Ok(Some(Self {
            verifier: Verifier::new(local.watch_trust()),
            transition: Transition::of(local.watch_trust(), options),
            founding: Founding::load(&options.data_dir, profile.id)?,
            feed: (profile.role == Role::Agent)
                .then(|| watch::Sender::new(FeedStatus::new(local.trust().mesh_id))),
            local,
        }))
    }

    fn id(&self) -> IdentityId {
        self.local.profile().id
    }

    /// Adds this node's certificate to those from its flags.
    pub(crate) fn certificates(&self, files: Certificates) -> Certificates {
        let (mesh, check) = (self.local.tls(), self.local.server_check());
        match self.transition.clone() {
            Some(it) => files.with_mesh_in_adoption(mesh, check, move || it.is_active()),
            None => files.with_mesh(mesh, check),
        }
    }

    /// The gossip addresses of the other servers.
    pub(crate) fn gossip_seeds(&self) -> Vec<String> {
        let trust = self.local.trust();
        let others = trust.servers.iter().filter(|server| server.id != self.id());
        let addresses = others.filter_map(|server| server.addresses.gossip.as_ref());
        addresses.map(ToString::to_string).collect()
    }

    pub(crate) fn enrolled(&self) -> Enrolled {
        Enrolled {
            trust: self.local.watch_trust(),
            is_founder: self.founding.is_some(),
        }
    }

    pub(crate) fn guards(&self) -> Guards {
        Guards {
            verifier: self.verifier.clone(),
            local: self.local.clone(),
        }
    }

    /// Starts the tasks of a server whose store has opened.
    pub(crate) fn start_authority(
        &self,
        server: &StoreServer,
        handles: AuthorityHandles<'_>,
        tasks: &Tasks,
    ) -> Authority {
        let (info, gossip) = (handles.info, handles.gossip);
        let (options, keys) = (&info.options, handles.keys.clone());
        let records = Records::new(server.clone(), keys.clone(), options.limits.clone());
        if let Some(transition) = self.transition.clone() {
            tasks.spawn("data key transit", transition.switch_transit(keys.clone()));
        }
        let output = self.verifier.attach(records.clone());
        let authority = Authority {
            audit: info.audit.clone(),
            notices: Arc::new(handles.reporters.clone()),
            server: server.clone(),
            records: records.clone(),
            keys: keys.clone(),
            limits: options.limits.clone(),
            registry: output.subscribe(),
            identities: RecordCache::default(),
            presence: self.verifier.presence.clone(),
        };
        let registry = registry::follow(server.store().clone(), keys.clone(), output);
        tasks.spawn("identity registry", registry);
        tasks.spawn(
            "key rotation",
            KeyRotation {
                audit: info.audit.clone(),
                records,
                keys,
            }
            .run(),
        );
        tasks.spawn(
            "server removal",
            removal::finish_departures(authority.clone()),
        );
        let own_record = own_record::update(authority.clone(), self.id(), info.id, options.clone());
        tasks.spawn("identity record", own_record);
        let address = options.addresses.client.advertise.clone();
        tasks.spawn(
            "announcer",
            announcer::run(authority.clone(), gossip.clone(), address),
        );
        let limit = options.fleet.remove_dead_agents_after;
        tasks.spawn(
            "dead agents",
            reaper::run(authority.clone(), gossip.peers(), limit),
        );
        let cells = assigner::run(authority.clone(), options.fleet.cell_size());
        tasks.spawn("cell assigner", cells);
        tasks.spawn("orphaned instances", orphans::run(authority.clone()));
        authority
    }

    /// The services of the client port that know identities and no etcd users.
    pub(crate) fn services(
        &self,
        authority: &Authority,
        info: &NodeInfo,
        config: ConfigCache,
        shutdown: &Shutdown,
    ) -> Services {
        let configs: ServedConfigs = Arc::new(move |image| {
            let cached = config.at_least(image);
            cached.served().map(|it| it.set.clone()).collect()
        });
        let enrollment = EnrollmentService::new(authority.clone(), self.id(), configs);
        let identities = IdentityService {
            authority: authority.clone(),
            address: info.options.addresses.client.advertise.clone(),
            shutdown: shutdown.clone(),
        };
        Services::default()
            .with(EnrollmentServer::new(enrollment).with_limits(ENROLLMENT_MESSAGES))
            .with(FleetServer::new(identities.clone()))
            .with(IdentityServer::new(identities))
    }
}
