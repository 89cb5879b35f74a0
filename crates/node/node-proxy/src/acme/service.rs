//! `skein.certificate.v1.Certificates`. It only reads and writes records, so any server responds.

use std::collections::BTreeSet;

use control_api::WITHIN_LIMITS_KEY;
use control_api::certificate::certificates_server::Certificates;
use control_api::certificate::{self as api, State};
use mesh_report::scope::Scope;
use node_base::blocking;
use node_config::cache::ConfigCache;
use node_config::scope;
use node_trust::records::{self, Change, Record, RecordSet, Records};
use proxy_acme::InternalRoot;
use proxy_config::compiled::CertificateId;
use store_api::verdict::Proposed;
use store_mvcc::Image;
use tonic::{Request, Response, Status};

use crate::acme::attempt::{CONFLICTS_MAX, revision};
use crate::acme::plan::{self, Needed, Step};
use crate::acme::record::{INTERNAL_ROOT, ISSUED, Issued, ORDERS, OrderState, PREFIX, now};
use crate::acme::{internal, manager};

/// Lists and renews managed certificates.
#[derive(Clone)]
pub struct CertificateService {
    pub records: Records,
    pub config: ConfigCache,
}

impl Certificates for CertificateService {
    async fn list(
        &self,
        request: Request<api::ListRequest>,
    ) -> Result<Response<api::ListResponse>, Status> {
        let (image, config) = (self.records.image().await?, self.config.clone());
        let team = scope::team(&image, &request, |_| true)?;
        let certificates = blocking::run(move || {
            let scope = team.map(|team| scope::of(&team, &image, &config));
            list(&image, &config, scope.as_ref())
        });
        let certificates = certificates.await;
        Ok(Response::new(api::ListResponse { certificates }))
    }

    async fn renew(
        &self,
        request: Request<api::RenewRequest>,
    ) -> Result<Response<api::RenewResponse>, Status> {
        let is_limited = request.metadata().contains_key(WITHIN_LIMITS_KEY);
        let host = request.into_inner().host;
        for _ in 0..CONFLICTS_MAX {
            let (set, needed) = self.read().await?;
            let (mut change, mut certificates) = (Change::new(), Vec::new());
            let is_requested = |id: &CertificateId| id.host.eq_ignore_ascii_case(&host);
            for id in needed.keys().filter(|id| is_requested(id)) {
                certificates.push(describe(&set, id, &needed, now(), None));
                let (id, _) = next_attempt(&set, &needed, id, now());
                if is_limited && !plan::may_retry_early(&set, id, now()) {
                    continue;
                }
                let (key, order) = (ORDERS.key(id), ORDERS.get(&set, id));
                let mut state: OrderState = order.and_then(Record::decode).unwrap_or_default();
                (state.retry_at, state.is_requested) = (0, true);
                // This ends an attempt in flight, which may be waiting for a stuck order.
                state.attempt = None;
                let secret = order.and_then(|order| order.secret.clone());
                change = change
                    .expect(&key, revision(order))
                    .put(&key, &state, secret);
            }
            if certificates.is_empty() {
                return Err(Proposed::No.mark(Status::not_found(
                    "no listener needs a managed certificate for this host; see `skein cert list`",
                )));
            }
            if self.records.commit(change).await? {
                return Ok(Response::new(api::RenewResponse { certificates }));
            }
        }
        Err(conflict())
    }

    async fn internal_root(
        &self,
        _: Request<api::InternalRootRequest>,
    ) -> Result<Response<api::InternalRootResponse>, Status> {
        let record = records::get(&self.records.image().await?, INTERNAL_ROOT);
        let root = record.and_then(|record| record.decode()).ok_or_else(|| {
            Status::not_found(
                "the mesh has no internal root yet; apply a listener with `tls: internal` and \
                 a virtual host for it",
            )
        })?;
        Ok(root_response(root))
    }

    async fn rotate_internal_root(
        &self,
        _: Request<api::InternalRootRequest>,
    ) -> Result<Response<api::InternalRootResponse>, Status> {
        let record = records::get(&self.records.image().await?, INTERNAL_ROOT);
        let root = internal::replace_root(&self.records, revision(record.as_ref())).await;
        let root = root.map_err(|error| Status::unavailable(format!("skein: {error}")))?;
        root.map(root_response).ok_or_else(conflict)
    }
}

impl CertificateService {
    async fn read(&self) -> Result<(RecordSet, Needed), Status> {
        let (image, config) = (self.records.image().await?, self.config.clone());
        let read = move || {
            (
                records::list(&image, PREFIX),
                manager::needed(&config, &image),
            )
        };
        Ok(blocking::run(read).await)
    }
}

/// Every certificate that the config of `image` needs or that is still stored, by host. With a
/// `scope`, only those for its domains.
pub fn list(image: &Image, config: &ConfigCache, scope: Option<&Scope>) -> Vec<api::Certificate> {
    let (set, needed) = (records::list(image, PREFIX), manager::needed(config, image));
    let stored = ISSUED.iter(&set).map(|(id, _)| id);
    let ids: BTreeSet<_> = stored.chain(needed.keys().cloned()).collect();
    let describe = |id| describe(&set, id, &needed, now(), scope);
    let visible = ids.iter().filter(|id| is_visible(id, scope));
    let mut certificates: Vec<_> = visible.map(describe).collect();
    certificates.sort_by(|a, b| a.host.cmp(&b.host));
    certificates
}

/// The certificate whose next attempt renews the needed `id`, and the time of that attempt.
fn next_attempt<'a>(
    set: &RecordSet,
    needed: &'a Needed,
    id: &'a CertificateId,
    now: u64,
) -> (&'a CertificateId, u64) {
    match plan::next_step(set, needed, id, now, |_| true) {
        Step::Order(time) | Step::Copy(_, time) => (id, time),
        Step::Follow(wildcard) => next_attempt(set, needed, wildcard, now),
    }
}

fn is_visible(id: &CertificateId, scope: Option<&Scope>) -> bool {
    scope.is_none_or(|it| it.domains.contains(&*id.host))
}

fn describe(
    set: &RecordSet,
    id: &CertificateId,
    all: &Needed,
    now: u64,
    scope: Option<&Scope>,
) -> api::Certificate {
    let issued = ISSUED.get(set, id).and_then(Record::decode::<Issued>);
    let certificate = issued.map(|issued| issued.certificate);
    let needed = all.get(id);
    let (ordered, due) = needed.map(|_| next_attempt(set, all, id, now)).unzip();
    let ordered = ordered.unwrap_or(id);
    let order = ORDERS
        .get(set, ordered)
        .and_then(Record::decode::<OrderState>);
    let order = order.unwrap_or_default();
    let pause = plan::pause(set, ordered, now).filter(|_| due.is_some_and(|due| due <= now));
    let not_after = certificate.as_ref().map(|it| it.validity.not_after);
    let state = match (due, not_after) {
        (None, _) => State::Unused,
        (_, Some(not_after)) if not_after < now => State::Expired,
        _ if order.failures > 0 || pause.is_some() => State::Failing,
        (_, None) => State::Pending,
        (Some(due), _) if due <= now => State::Renewing,
        _ => State::Valid,
    };
    let listeners = needed.iter().flat_map(|needed| &needed.listeners);
    let listeners = listeners.map(ToString::to_string);
    let mut listeners = Vec::from_iter(listeners.map(|name| match scope {
        Some(scope) => scope.listener(&name).to_owned(),
        None => name,
    }));
    listeners.dedup();
    // The order that caused a pause, or that of a wildcard, may be another namespace's.
    let last_error = match &pause {
        Some(_) if scope.is_some() => "all orders are paused; ask an administrator".to_owned(),
        Some(pause) => format!("all orders are paused: {}", pause.last_error),
        None if order.last_error.is_empty() || is_visible(ordered, scope) => order.last_error,
        None => "the order of another namespace's wildcard, which covers it, failed".to_owned(),
    };
    api::Certificate {
        host: id.host.to_string(),
        issuer: id.issuer.to_string(),
        state: state.into(),
        listeners,
        serial: certificate.map(|it| it.serial).unwrap_or_default(),
        not_after: not_after.unwrap_or(0),
        next_attempt: pause.as_ref().map(|it| it.until).or(due).unwrap_or(0),
        failures: order.failures,
        last_error,
    }
}

fn root_response(root: InternalRoot) -> Response<api::InternalRootResponse> {
    Response::new(api::InternalRootResponse {
        certificate: root.certificate,
        not_after: root.not_after,
    })
}

fn conflict() -> Status {
    let text = "skein: the certificate is being changed concurrently; try again";
    Proposed::No.mark(Status::aborted(text))
}
