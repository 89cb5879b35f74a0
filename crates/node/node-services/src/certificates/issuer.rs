//! Issues service certificates on a server. It reads only the local image, and so needs no quorum.

use control_api::service as api;
use control_api::service::issuance_server::Issuance;
use mesh_identity::{
    IdentityId, KeyPair, PublicKey, Role, ServiceCredentials, ServiceSubject, unix_now,
};
use node_base::blocking;
use node_base::state::store::StoreHandle;
use node_config::cache::ConfigCache;
use node_config::migration;
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::verifier::MeshCaller;
use node_trust::identity::{ca_state, stored};
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::ConfigSet;
use proxy_config::compiled::ResourceName;
use tls::service::{Holder, ServiceId};
use tonic::{Request, Response, Status};

use crate::permission::{self, Candidate, LocalUser, Refusal, service_name};

/// The most certificates in one request.
pub(super) const BATCH_MAX: usize = 64;

/// A server's part in issuing service certificates. Cheap to clone.
#[derive(Clone)]
pub struct Issuer {
    store: StoreHandle,
    keys: DataKeys,
    config: ConfigCache,
}

impl Issuer {
    pub fn new(store: StoreHandle, keys: DataKeys, config: ConfigCache) -> Self {
        Self {
            store,
            keys,
            config,
        }
    }

    /// Issues what the config permits to `node`, which has the identity `id`.
    pub(super) async fn issue_to(
        &self,
        id: IdentityId,
        node: Candidate,
        requests: Vec<api::CertificateRequest>,
    ) -> Result<api::IssueResponse, Status> {
        if requests.len() > BATCH_MAX {
            let message = format!("skein: too many certificates; request at most {BATCH_MAX}");
            return Err(Status::invalid_argument(message));
        }
        let issuer = self.clone();
        blocking::run(move || issuer.sign(id, &node, &requests)).await
    }

    /// Issues this server's own certificate for `skein forward`. It passes every policy, so no
    /// request can ask for it.
    pub(crate) fn issue_forward(
        &self,
        identity: &LocalIdentity,
    ) -> Result<ServiceCredentials, Status> {
        let store = self.store.get();
        let image = store
            .ok_or_else(|| self.store.state().unavailable())?
            .image();
        let ca = ca_state::ca(&image)?;
        let keys = ca.open(&self.keys)?;
        let (profile, key) = (identity.profile(), KeyPair::generate());
        let subject = ServiceSubject {
            id: &ServiceId::Forward,
            holder: &Holder {
                id: profile.id.0,
                name: profile.name.to_string(),
                ..Holder::default()
            },
            public_key: &key.public_key(),
        };
        let issued = ca.value.issue_to_service(&keys, subject, unix_now());
        let issued = issued.map_err(|error| Status::unavailable(error.to_string()))?;
        ServiceCredentials::new(issued, key, &identity.trust())
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    fn sign(
        &self,
        id: IdentityId,
        node: &Candidate,
        requests: &[api::CertificateRequest],
    ) -> Result<api::IssueResponse, Status> {
        let store = self.store.get();
        let image = store
            .ok_or_else(|| self.store.state().unavailable())?
            .image();
        let ca = ca_state::ca(&image)?;
        let keys = ca.open(&self.keys)?;
        let (config, revision) = {
            let cached = self.config.at_least(&image);
            let served = cached.for_node(&node.name);
            (served.set.clone(), served.config_revision)
        };
        let holder = Holder {
            id: id.0,
            name: node.name.to_string(),
            labels: node.labels.clone(),
            config_revision: revision.0,
        };
        let issue = |request: &api::CertificateRequest| -> Result<String, String> {
            let public_key = PublicKey::from_der(&request.public_key);
            let service = authorize(&config, node, request)?;
            // An agent of 0.6 would run the Service without its Settings.
            if let Some(service) = service_name(&service).filter(|it| config.confines(it))
                && !migration::agents_get_all_secrets_in(&image, revision)
                && (stored::identities(&image).iter())
                    .any(|it| it.id == id && it.role == Role::Agent)
            {
                let node = node.name.clone();
                return Err(Refusal::Confined { service, node }.to_string());
            }
            let subject = ServiceSubject {
                id: &service,
                holder: &holder,
                public_key: &public_key.map_err(|error| error.to_string())?,
            };
            let issued = ca.value.issue_to_service(&keys, subject, unix_now());
            Ok(issued.map_err(|error| error.to_string())?.pem().to_owned())
        };
        let outcome = |request| {
            let result = issue(request);
            api::IssuedCertificate {
                refusal: result.clone().err().unwrap_or_default(),
                certificate: result.unwrap_or_default(),
            }
        };
        Ok(api::IssueResponse {
            certificates: requests.iter().map(outcome).collect(),
        })
    }
}

impl Issuance for Issuer {
    async fn issue(
        &self,
        request: Request<api::IssueRequest>,
    ) -> Result<Response<api::IssueResponse>, Status> {
        let caller = request.extensions().get::<MeshCaller>().cloned();
        let caller = caller.ok_or_else(|| {
            Status::unavailable("skein: this server has not caught up with its mesh yet")
        })?;
        let request = request.into_inner();
        let node = Candidate::of_identity(&caller.record, &request.node_labels);
        let response = self.issue_to(caller.id, node, request.certificates).await;
        response.map(Response::new)
    }
}

/// The identity that `request` asks for, or why `node` may not have it.
pub(super) fn authorize(
    config: &ConfigSet,
    node: &Candidate,
    request: &api::CertificateRequest,
) -> Result<ServiceId, String> {
    let Some(service) = &request.service else {
        return match config.is_edge_node(&node.name, &node.labels) {
            true => Ok(ServiceId::Edge),
            false => Err(format!(
                "no listener of the node {} routes to a Service",
                node.name
            )),
        };
    };
    let name = ResourceName {
        namespace: service.namespace.as_str().into(),
        name: service.name.as_str().into(),
    };
    let user = request.user.as_ref().ok_or("the request names no user")?;
    permission::check_stored(config, &name, node, &LocalUser::from_api(user))
        .map_err(|refusal| refusal.to_string())?;
    Ok(ServiceId::service(name.namespace, name.name))
}
