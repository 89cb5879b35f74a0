//! A server's guard for relayed calls: the node must be one that may run the Service, and the call
//! runs as the service's etcd user.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use mesh_identity::Role;
use node_base::audit::AuditLog;
use node_config::migration;
use node_trust::identity::local::LocalIdentity;
use node_trust::identity::verifier::{MeshCaller, Verdict, Verifier};
use parking_lot::Mutex;
use proxy_config::compiled::{KeysHome, ResourceName};
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, ResourceId};
use rpc::{Answering, Call, CommonName, Handler};
use store_api::verdict::Proposed;
use store_mvcc::Image;
use store_server::{
    LeaderDeadline, MethodFlag, MethodPolicy, Operation, OwnLeasesOnly, StoreServer, reject,
    rejection,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;
use tonic::metadata::MetadataMap;

use super::envelope::{PROBE_PATH, REVISION_HEADER};
use super::{account, body};
use crate::permission::{self, Candidate, LocalUser, Refusal};

/// How often a call that is still open is authorized again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a call updates the service's account, which concurrent calls may be changing too.
const UPDATES_MAX: usize = 3;

/// At this many parsed Services, the cache starts over.
const PARSED_MAX: usize = 4096;

/// The store would prefer a token to the service's user.
const TOKEN_HEADERS: [&str; 4] = [
    "token",
    "authorization",
    "grpc-metadata-token",
    "grpc-metadata-authorization",
];

/// Handles the calls that were taken from their envelopes. Cheap to clone.
#[derive(Clone)]
pub struct KeyAccess {
    pub verifier: Verifier,
    pub local: LocalIdentity,
    pub audit: AuditLog,
    /// Set once the store serves clients.
    pub server: Arc<OnceLock<StoreServer>>,
    pub store_services: Arc<dyn Handler>,
    /// Each Service with its stored value. The node's config cache would block calls during admission.
    pub parsed: Arc<Mutex<BTreeMap<ResourceName, (Bytes, ConfigSet)>>>,
}

/// A node's claim to act for a service.
struct Claim {
    node: MeshCaller,
    service: ResourceName,
    server: StoreServer,
    /// The `keys.prefix` under which the call was admitted.
    declared: Option<KeysHome>,
}

impl Handler for KeyAccess {
    fn handle(&self, call: Call) -> Answering {
        let revision = (call.uri().path() == PROBE_PATH)
            .then(|| (self.server.get()).map_or(0, |it| it.store().image().revision()));
        Box::pin(self.clone().serve(call).map(move |mut response| {
            if let Some(revision) = revision {
                (response.headers_mut()).insert(REVISION_HEADER, revision.into());
            }
            response
        }))
    }
}

impl KeyAccess {
    async fn serve(self, call: Call) -> Response<Body> {
        let (mut head, body) = call.into_parts();
        let claim = match self.admit(&head).await {
            Ok(claim) => claim,
            Err(status) => {
                return reject(Call::from_parts(head, body), Proposed::No.mark(status)).await;
            }
        };
        for name in TOKEN_HEADERS {
            head.headers.remove(name);
        }
        head.extensions
            .insert(CommonName(account::name(&claim.service).into()));
        head.extensions.insert(OwnLeasesOnly);
        let mut blank = Call::default();
        blank.headers_mut().clone_from(&head.headers);
        blank.uri_mut().clone_from(&head.uri);
        blank.method_mut().clone_from(&head.method);
        let (tenant, call) = (account::name(&claim.service), Call::from_parts(head, body));
        let (may_write, is_probe) = (may_write(&call), call.uri().path() == PROBE_PATH);
        let responding = rpc::handle_as_tenant(&tenant, &*self.store_services, call);
        let revoked = self.revocation(claim);
        let mut revoked =
            Box::pin(revoked.map(move |it| if may_write { unknown(&it) } else { it }));
        tokio::select! {
            biased;
            // A denied probe would make the node try other servers, instead of reporting the denial.
            status = &mut revoked, if !is_probe => rejection(&blank, status),
            response = responding => body::until(response, revoked),
        }
    }

    async fn admit(&self, head: &Parts) -> Result<Claim, Status> {
        let mut claim = self.claim(head)?;
        let Claim {
            node,
            service,
            server,
            ..
        } = &claim;
        rpc::identify_client(node.record.name.as_str());
        if let Some(observer) = rpc::observer(&head.extensions) {
            observer.identity(node.record.name.as_str());
            observer.user(&account::name(service));
        }
        match Operation::at(head.uri.path()) {
            // These need no credentials on the client port either.
            Operation::PublicPage => return Ok(claim),
            _ if head.uri.path() == PROBE_PATH => return Ok(claim),
            Operation::Method { path } if MethodPolicy::at(path).is_open_to_services() => {}
            _ => {
                return Err(Status::permission_denied(
                    "skein: permission denied: a service may use only keys, watches, leases, locks \
                     and elections, and needs no user or password",
                ));
            }
        }
        let deadline = server.leader_deadline(&MetadataMap::from_headers(head.headers.clone()));
        claim.declared = self.prepare_account(&claim, deadline).await?;
        Ok(claim)
    }

    /// Checks the claim, and makes the service's account match the `keys.prefix` that it returns.
    async fn prepare_account(
        &self,
        claim: &Claim,
        deadline: LeaderDeadline,
    ) -> Result<Option<KeysHome>, Status> {
        let Claim {
            service, server, ..
        } = claim;
        let plan = |image: Image| {
            let declared = self.check(claim, &image)?;
            let steps = account::missing_steps(image.auth(), service, declared.as_ref());
            Ok::<_, Status>((declared, steps))
        };
        if let Ok((declared, steps)) = plan(server.store().image())
            && steps.is_empty()
        {
            return Ok(declared);
        }
        // This server may lag behind the node.
        for _ in 0..=UPDATES_MAX {
            let (declared, steps) = plan(server.linearizable_image(deadline).await?)?;
            if steps.is_empty() {
                return Ok(declared);
            }
            account::submit(server, service, steps, &self.audit, deadline).await?;
        }
        Err(keys_changed())
    }

    fn claim(&self, head: &Parts) -> Result<Claim, Status> {
        let not_ready = || Status::unavailable("skein: this server is not in sync with the mesh");
        let denied =
            || Status::permission_denied("skein: only a node of the mesh may act for a service");
        // Without authentication, the store would let the service do anything.
        let is_usable =
            |it: &&StoreServer| it.store().image().auth().is_enabled() && !self.local.is_removed();
        let server = self.server.get().filter(is_usable).ok_or_else(not_ready)?;
        let node = match rpc::peer(&head.extensions).map(|peer| self.verifier.verify(peer)) {
            Some(Verdict::Registered(node)) if node.role().is_node() => node,
            Some(Verdict::ListedServer | Verdict::Unknown(_)) => return Err(not_ready()),
            _ => return Err(denied()),
        };
        Ok(Claim {
            node,
            service: head
                .extensions
                .get::<ResourceName>()
                .cloned()
                .ok_or_else(denied)?,
            server: server.clone(),
            declared: None,
        })
    }

    /// Checks the claim against the committed Service, and returns its `keys.prefix`. The node
    /// vouches for the Unix user.
    fn check(
        &self,
        Claim { node, service, .. }: &Claim,
        image: &Image,
    ) -> Result<Option<KeysHome>, Status> {
        let denied = |refusal| Status::permission_denied(format!("skein: {refusal}"));
        let id = ResourceId {
            kind: Kind::Service,
            name: service.clone(),
        };
        let stored = image.get(&Bytes::from(id.key()));
        let stored = stored.ok_or_else(|| denied(Refusal::UnknownService(service.clone())))?;
        let mut parsed = self.parsed.lock();
        if parsed
            .get(service)
            .is_none_or(|(value, _)| *value != stored.value())
        {
            if parsed.len() >= PARSED_MAX {
                parsed.clear();
            }
            let config = ConfigSet::default().replaced([(stored.key(), stored.value(), 0)]);
            parsed.insert(service.clone(), (stored.shared_value(), config));
        }
        let (_, config) = &parsed[service];
        // A server is trusted, and has checked `nodes` against labels that only it knows.
        if node.role() != Role::Server {
            let node = Candidate::of_identity(&node.record, &BTreeMap::new());
            permission::check_stored(config, service, &node, &LocalUser::root()).map_err(denied)?;
            if config.confines(service) && !migration::agents_get_all_secrets(image) {
                return Err(denied(Refusal::Confined {
                    service: service.clone(),
                    node: node.name,
                }));
            }
        }
        match config.resource(&id).map(|it| &it.spec) {
            Some(Spec::Service(spec)) if spec.keys.is_enabled() => Ok(spec.keys.declared()),
            _ => Err(account::disabled(service)),
        }
    }

    /// Resolves once the claim no longer holds. Every poll checks it, and precedes the poll of the
    /// response, so a waiting call gets no value that was written after the revocation.
    async fn revocation(self, claim: Claim) -> Status {
        let mut rechecks = tokio::time::interval(RECHECK_INTERVAL);
        poll_fn(|context| {
            while rechecks.poll_tick(context).is_ready() {}
            let checked = self.check(&claim, &claim.server.store().image());
            match (checked, &claim.declared) {
                (Err(denial), _) => Poll::Ready(denial),
                (Ok(None), None) => Poll::Pending,
                (Ok(Some(now)), Some(admitted)) if now.covers(admitted) => Poll::Pending,
                // The account may still have the earlier prefix, until the next call.
                (Ok(_), _) => Poll::Ready(keys_changed()),
            }
        })
        .await
    }
}

/// Whether the call's effect would outlast it.
fn may_write(call: &Call) -> bool {
    (Operation::of(call).policy()).is_some_and(|method| method.has(MethodFlag::ServiceWrite))
}

fn keys_changed() -> Status {
    Status::unavailable("skein: the Service's `keys` have changed; repeat the call")
}

/// A denial would claim that the write was not applied.
fn unknown(denial: &Status) -> Status {
    let cause = denial.message().trim_start_matches("skein: ");
    Proposed::Unknown.mark(Status::unknown(format!(
        "skein: the service lost its keys during this write, which may have been applied: {cause}"
    )))
}
