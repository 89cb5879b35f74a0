//! `skein.service.v1.Restarts`: a server keeps each Service's restart permit in a record.

use std::sync::Arc;

use control_api::service::restart_instance::Phase;
use control_api::service::restarts_server::{Restarts, RestartsServer};
use control_api::service::{CoordinateRequest, CoordinateResponse};
use model::MeshId;
use node_base::blocking;
use node_base::state::event_log::now_ms;
use node_base::state::records::{self, Change};
use node_config::cache::ConfigCache;
use node_trust::identity::authority::Authority;
use node_trust::identity::verifier::MeshCaller;
use proxy_config::compiled::ResourceName;
use proxy_config::{Kind, ResourceId};
use serde::{Deserialize, Serialize};
use service_settings::permit::{Call, Permit, REPORTED_MAX, Surveyed, TEXT_BYTES_MAX};
use store_mvcc::Image;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::survey::Survey;
use crate::permission::{self, Candidate, LocalUser};

/// No node can hold a permit for longer than a day.
const TIMEOUT_MS_MAX: u64 = 24 * 3600 * 1000;

/// Grants and releases restart permits.
#[derive(Clone)]
pub struct RestartService {
    authority: Authority,
    config: ConfigCache,
    survey: Survey,
    /// Of the nodes that find a permit free at the same time, only the first proposes a write.
    writing: Arc<Mutex<()>>,
}

/// The record. It is void after a restore, and once its Service has been deleted.
#[derive(Serialize, Deserialize)]
struct Stored {
    mesh: Option<MeshId>,
    /// The store revision at which the Service was created.
    created: Option<i64>,
    permit: Permit,
}

/// A request, checked against the config.
struct Checked {
    mesh: Option<MeshId>,
    service: ResourceId,
    node: Candidate,
    request: CoordinateRequest,
    permission: Result<(), permission::Refusal>,
    survey: Vec<Surveyed>,
}

impl Restarts for RestartService {
    async fn coordinate(
        &self,
        request: Request<CoordinateRequest>,
    ) -> Result<Response<CoordinateResponse>, Status> {
        let caller = request.extensions().get::<MeshCaller>().cloned();
        let caller = caller.ok_or_else(|| Status::unavailable("skein: this server is starting"))?;
        let request = request.into_inner();
        let service = validate(&request)?;
        let node = Candidate::of_identity(&caller.record, &request.node_labels);
        let image = self.authority.records.image().await?;
        let (this, current) = (self.clone(), image.clone());
        let mut checked = blocking::run(move || this.check(&current, service, node, request)).await;
        let (mut change, mut response) = checked.decide(&image);
        let waiting = checked
            .request
            .instances
            .iter()
            .filter(|it| it.phase() == Phase::Waiting);
        // Most calls find the permit taken, and need no survey.
        if (response.waiting.is_empty() || !change.is_empty())
            && let Some(has_workers) = waiting.map(|it| it.listen.is_empty()).max()
        {
            let (name, node) = (&checked.service.name, checked.node.name.as_str());
            checked.survey = self.survey.take(name, node, has_workers).await;
            (change, response) = checked.decide(&image);
        }
        if change.is_empty() {
            return Ok(Response::new(response));
        }
        let _writing = self.writing.lock().await;
        let response = self.authority.transact(|image| Ok(checked.decide(image)));
        response.await.map(Response::new)
    }
}

impl RestartService {
    pub fn server(
        authority: Authority,
        config: ConfigCache,
        survey: Survey,
    ) -> RestartsServer<Self> {
        RestartsServer::new(Self {
            authority,
            config,
            survey,
            writing: Arc::default(),
        })
    }

    fn check(
        &self,
        image: &Image,
        name: ResourceName,
        node: Candidate,
        mut request: CoordinateRequest,
    ) -> Checked {
        let config = self.config.at_least(image);
        // Changes that overtake a roll-out raise the revision of the nodes that wait for it, whose
        // Settings must not seem newer than the staged ones.
        let awaited = config
            .rollout
            .as_ref()
            .filter(|it| it.is_waiting(&node.name));
        let newest = awaited.map_or(config.config_revision.0, |it| {
            it.version().0.saturating_sub(1)
        });
        request.config_revision = request.config_revision.min(newest);
        request.timeout_ms = request.timeout_ms.min(TIMEOUT_MS_MAX);
        let set = &config.for_node(&node.name).set;
        Checked {
            survey: Vec::new(),
            mesh: self.authority.server.store().mesh_id(),
            // The node has checked the user of each instance.
            permission: permission::check_stored(set, &name, &node, &LocalUser::root()),
            service: ResourceId {
                kind: Kind::Service,
                name,
            },
            node,
            request,
        }
    }
}

impl Checked {
    fn decide(&self, image: &Image) -> (Change, CoordinateResponse) {
        let (name, mesh) = (&self.service.name, self.mesh);
        let key = format!("restarts/{}/{}", name.namespace, name.name);
        let created = image
            .get(self.service.key().as_bytes())
            .map(|it| it.create_revision);
        let record = records::get(image, &key);
        let stored = record.as_ref().and_then(|it| it.decode::<Stored>());
        let stored = stored.filter(|it| it.mesh == mesh && it.created == created);
        let is_void = record.is_some() && stored.is_none();
        let mut permit = stored.map(|it| it.permit).unwrap_or_default();
        let call = Call {
            node: self.node.name.as_str(),
            request: &self.request,
            now_ms: now_ms(),
            survey: &self.survey,
        };
        permit.expire(call.now_ms);
        let before = permit.clone();
        let response = match &self.permission {
            Ok(()) => permit.decide(&call),
            Err(refusal) => {
                permit.forget(call.node);
                CoordinateResponse {
                    waiting: refusal.to_string(),
                    ..CoordinateResponse::default()
                }
            }
        };
        let change = Change::new().expect(&key, record.map_or(0, |it| it.revision));
        let change = if permit == before && !is_void {
            change
        } else if permit == Permit::default() {
            change.delete(&key)
        } else {
            change.put(
                &key,
                &Stored {
                    mesh,
                    created,
                    permit,
                },
                None,
            )
        };
        (change, response)
    }
}

/// Returns the Service. The texts of a request are stored, and reach the logs of other nodes.
fn validate(request: &CoordinateRequest) -> Result<ResourceName, Status> {
    let is_plain = |text: &String| text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    let mut texts = request
        .instances
        .iter()
        .flat_map(|it| [&it.id, &it.listen, &it.version]);
    match &request.service {
        Some(service) if request.instances.len() <= REPORTED_MAX && texts.all(is_plain) => {
            Ok(ResourceName {
                namespace: service.namespace.as_str().into(),
                name: service.name.as_str().into(),
            })
        }
        _ => Err(Status::invalid_argument(format!(
            "skein: the request needs a Service and at most {REPORTED_MAX} instances, whose fields \
             have at most {TEXT_BYTES_MAX} printable bytes"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use control_api::service::RestartInstance;
    use store_mvcc::{Command, DeleteOp, KeyRange, Machine, Proposal, PutOp};

    use super::*;

    const KEY: &str = "/skein/config/default/Service/api";

    fn apply(machine: &mut Machine, command: Command) {
        let config_guard = Some(machine.image().config_revision());
        machine
            .apply(&Proposal {
                config_guard,
                ..Proposal::internal(command)
            })
            .result
            .unwrap();
    }

    /// Whether the node gets the permit.
    fn ask(machine: &mut Machine, mesh: u64, node: &str, may_run: bool) -> bool {
        let instance = RestartInstance {
            id: "a".into(),
            phase: Phase::Waiting.into(),
            ..RestartInstance::default()
        };
        let checked = Checked {
            survey: Vec::new(),
            mesh: Some(mesh.into()),
            service: ResourceId::from_key(KEY).unwrap(),
            node: Candidate {
                name: node.parse().unwrap(),
                labels: [].into(),
            },
            request: CoordinateRequest {
                instances: vec![instance],
                timeout_ms: TIMEOUT_MS_MAX,
                ..CoordinateRequest::default()
            },
            permission: may_run.then_some(()).ok_or(permission::Refusal::NoCa),
        };
        let (change, response) = checked.decide(&machine.image());
        apply(machine, change.into_command());
        response.permitted == "a"
    }

    #[test]
    fn a_permit_ends_with_its_mesh_its_service_or_the_nodes_permission() {
        let machine = &mut Machine::new();
        apply(machine, Command::Put(PutOp::new(KEY, "{}")));
        assert!(!ask(machine, 1, "n3", false) && ask(machine, 1, "n1", true));
        let revision = machine.image().revision();
        assert!(!ask(machine, 1, "n3", false) && !ask(machine, 1, "n2", true));
        assert_eq!(machine.image().revision(), revision);

        assert!(ask(machine, 2, "n2", true));
        assert!(!ask(machine, 2, "n2", false) && ask(machine, 2, "n1", true));
        apply(machine, Command::Delete(DeleteOp::new(KeyRange::key(KEY))));
        assert!(!ask(machine, 2, "n2", false));
        assert!(records::list(&machine.image(), "restarts/").is_empty());
    }
}
