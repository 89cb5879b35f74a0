//! Obtains the certificates that are missing or due, from this server's own store or from a server.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use control_api::service as api;
use control_api::service::issuance_client::IssuanceClient;
use mesh_identity::{Certificate, KeyPair, RenewalSchedule, ServiceCredentials, unix_now};
use node_trust::identity::local::LocalIdentity;
use tls::service::ServiceId;
use tokio::time::Instant;

use super::issuer::{BATCH_MAX, Issuer};
use super::table::{Needed, Table};
use crate::permission::{Candidate, service_name};

/// The time for one attempt on one server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The failure that is logged. The first ones are usual while a server applies a change.
const FAILURES_BEFORE_WARNING: u32 = 5;

struct Renewer<'a> {
    table: &'a Table,
    node: &'a Candidate,
    identity: &'a LocalIdentity,
    issuer: Option<&'a Issuer>,
    /// Each identity has its own, so that its failures delay no other.
    retries: HashMap<ServiceId, RenewalSchedule>,
}

/// Never returns.
pub(super) async fn run(table: &Table, identity: &LocalIdentity, issuer: Option<&Issuer>) {
    let Some(node) = &table.node else {
        return std::future::pending().await;
    };
    let mut renewer = Renewer {
        table,
        node,
        identity,
        issuer,
        retries: HashMap::new(),
    };
    let mut changes = table.watch();
    loop {
        table.prune(unix_now());
        changes.mark_unchanged();
        let batch = renewer.next_batch();
        if !batch.is_empty() {
            renewer.renew(batch).await;
            continue;
        }
        let now = Instant::now();
        let retries = renewer.retries.values().map(|it| it.next_check(now));
        let wake = retries.fold(now + RenewalSchedule::CLOCK_INTERVAL, Instant::min);
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep_until(wake), if !table.is_empty() => {}
        }
    }
}

impl Renewer<'_> {
    /// The identities that are due, and not waiting for a retry.
    fn next_batch(&mut self) -> Vec<Needed> {
        let mut due = self.table.needed(unix_now());
        due.retain(|needed| needed.is_due);
        self.retries
            .retain(|id, _| due.iter().any(|it| it.id == *id));
        let now = Instant::now();
        due.retain(|it| {
            self.retries
                .get(&it.id)
                .is_none_or(|retry| retry.may_attempt(now))
        });
        due.truncate(BATCH_MAX);
        due
    }

    async fn renew(&mut self, batch: Vec<Needed>) {
        let keys: Vec<_> = batch.iter().map(|_| KeyPair::generate()).collect();
        let requests = batch.iter().zip(&keys).map(|(it, key)| request(it, key));
        let requests = requests.collect();
        let response = self.issue(requests).await;
        for (index, (needed, key)) in batch.into_iter().zip(keys).enumerate() {
            let result = match &response {
                Ok(response) => self.accept(&needed.id, response.certificates.get(index), key),
                Err(error) => Err(error.clone()),
            };
            self.record(needed.id, result);
        }
    }

    /// A server asks the others only while its own store cannot issue.
    async fn issue(
        &self,
        certificates: Vec<api::CertificateRequest>,
    ) -> Result<api::IssueResponse, String> {
        if let Some(issuer) = self.issuer {
            let (id, node) = (self.identity.profile().id, self.node.clone());
            if let Ok(response) = issuer.issue_to(id, node, certificates.clone()).await {
                return Ok(response);
            }
        }
        let request = api::IssueRequest {
            certificates,
            node_labels: self.node.labels.clone(),
        };
        let response = self.identity.link().call_any(ATTEMPT_TIMEOUT, |channel| {
            let request = request.clone();
            async move { IssuanceClient::new(channel).issue(request).await }
        });
        Ok(response.await?.into_inner())
    }

    fn accept(
        &self,
        id: &ServiceId,
        issued: Option<&api::IssuedCertificate>,
        key: KeyPair,
    ) -> Result<(), String> {
        let issued = issued.ok_or("the server's response is incomplete")?;
        if !issued.refusal.is_empty() {
            return Err(issued.refusal.clone());
        }
        let certificate = issued.certificate.parse::<Certificate>();
        let certificate = certificate.map_err(|error| error.to_string())?;
        let credentials = ServiceCredentials::new(certificate, key, &self.identity.trust());
        let credentials = credentials.map_err(|error| error.to_string())?;
        if credentials.id() != id {
            return Err(format!(
                "the server issued a certificate for {}",
                credentials.id()
            ));
        }
        self.table.install(credentials);
        if self.table.is_due(id, unix_now()) {
            return Err(RenewalSchedule::ALREADY_DUE.to_owned());
        }
        Ok(())
    }

    fn record(&mut self, id: ServiceId, result: Result<(), String>) {
        let mut retry = self.retries.remove(&id).unwrap_or_default();
        let Err(error) = result else {
            self.table.renewals.fetch_add(1, Ordering::Relaxed);
            match retry.failures() >= FAILURES_BEFORE_WARNING {
                true => tracing::info!(service = %id, "obtained a service certificate"),
                false => tracing::debug!(service = %id, "obtained a service certificate"),
            }
            return;
        };
        self.table.renewal_failures.fetch_add(1, Ordering::Relaxed);
        retry.fail(Instant::now());
        if retry.failures() == FAILURES_BEFORE_WARNING {
            tracing::warn!(service = %id, %error, "failed to obtain a service certificate; retrying");
        }
        self.retries.insert(id.clone(), retry);
        self.table.set_problem(id, error);
    }
}

fn request(needed: &Needed, key: &KeyPair) -> api::CertificateRequest {
    api::CertificateRequest {
        service: service_name(&needed.id).map(|service| api::ServiceName {
            namespace: service.namespace.to_string(),
            name: service.name.to_string(),
        }),
        user: Some(needed.user.to_api()),
        public_key: key.public_key().to_der().into(),
    }
}
