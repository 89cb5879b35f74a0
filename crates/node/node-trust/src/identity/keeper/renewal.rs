//! Renews this node's certificate, from its own store or from a server.

use std::sync::atomic::Ordering;
use std::time::Duration;

use control_api::identity::enrollment_client::EnrollmentClient;
use mesh_identity::client::{self, Renewal};
use mesh_identity::{Certificate, Credentials, RenewalSchedule, Trust, unix_now};
use mesh_link::DialError;
use model::HostPort;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::identity::keeper::gossip_keys;
use crate::identity::keeper::local_ca::LocalCa;
use crate::identity::keeper::servers::{ATTEMPT_TIMEOUT, other_servers, pause};
use crate::identity::local::LocalIdentity;

/// How long a server goes without a leader before it asks the others whether it has missed a
/// rotation, and how often it then asks. Elections take less.
const LEADERLESS_INTERVAL: Duration = Duration::from_secs(3);
/// How long a starting server waits for its store before it asks the others for a certificate.
const STORE_OPEN_WAIT: Duration = Duration::from_secs(3);

/// Makes one attempt to replace an expired certificate, for a call before the keeper runs.
pub async fn renew_if_expired(identity: &LocalIdentity) {
    if !identity.certificate().is_valid_at(unix_now())
        && let Err(error) = renew_remotely(identity, Goal::Certificate).await
    {
        tracing::debug!(reason = error, "no server has renewed the certificate");
    }
}

/// Renews an agent's certificate.
pub(super) async fn run_on_agent(identity: &LocalIdentity) {
    let mut renewer = Renewer::new(identity);
    loop {
        if renewer.is_due() {
            let result = renew_remotely(identity, Goal::Certificate).await;
            renewer.record(identity, result).await;
        } else {
            renewer.wait().await;
        }
    }
}

/// Renews a server's certificate.
pub(super) async fn run_on_server(identity: &LocalIdentity, ca: &LocalCa) {
    tokio::join!(
        renew_server(identity, ca),
        catch_up_while_leaderless(identity, ca)
    );
}

async fn renew_server(identity: &LocalIdentity, ca: &LocalCa) {
    // Its own store is the quickest source, and the only one when the whole mesh starts.
    let _ = tokio::time::timeout(STORE_OPEN_WAIT, ca.store.opened()).await;
    let mut renewer = Renewer::new(identity);
    // Only a certificate that this process signed is sure to have the hosts that it advertises.
    let mut signed: Option<Certificate> = None;
    loop {
        let is_due = renewer.is_due();
        if (is_due || signed != Some(identity.certificate()))
            && let Some(certificate) = ca.issue(identity)
        {
            let result = accept(identity, certificate, Trust::clone(&identity.trust()));
            signed = Some(identity.certificate());
            renewer.record(identity, result).await;
        } else if is_due {
            let result = renew_remotely(identity, Goal::Certificate).await;
            renewer.record(identity, result).await;
        } else {
            renewer.wait().await;
        }
    }
}

/// A server that missed a rotation signs with a root that the others have dropped, and cannot
/// learn of that through Raft, because they refuse its connections.
async fn catch_up_while_leaderless(identity: &LocalIdentity, ca: &LocalCa) {
    // Ask at once after a start, which is when a rotation is most likely to have been missed.
    let mut next_attempt = Instant::now();
    loop {
        if ca.is_current() {
            next_attempt = Instant::now() + LEADERLESS_INTERVAL;
        } else if Instant::now() >= next_attempt {
            catch_up(identity).await;
            gossip_keys::catch_up(identity).await;
            let factor = if identity.is_removed() { 20 } else { 1 };
            next_attempt = Instant::now() + factor * LEADERLESS_INTERVAL;
        }
        tokio::time::sleep(RenewalSchedule::CLOCK_INTERVAL).await;
    }
}

/// Asks the servers for a newer trust document, and for a certificate that goes with it. This works
/// with any certificate, and also reveals that this node was removed.
pub(super) async fn catch_up(identity: &LocalIdentity) {
    if let Err(error) = renew_remotely(identity, Goal::NewerTrust).await {
        tracing::debug!(reason = error, "no server has a newer trust document");
    }
}

/// What a response must have to be accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// A certificate that is not already due for renewal.
    Certificate,
    /// A newer trust document.
    NewerTrust,
}

/// Asks one server after another until `goal` is reached. Returns the last error otherwise.
async fn renew_remotely(identity: &LocalIdentity, goal: Goal) -> Result<(), String> {
    let mut last_error = "no other server is known".to_owned();
    let (mut refusals, mut responses) = (0, 0);
    for server in other_servers(identity) {
        let is_listed = identity.trust().client_addresses().any(|it| *it == server);
        let result = match Box::pin(request(identity, server)).await {
            Ok(renewal) => {
                responses += 1;
                consider(identity, renewal, goal)
            }
            Err(error) => {
                // A copy of the mesh, in which this node does not exist, may be at a fallback address.
                refusals += usize::from(is_listed && matches!(error, client::Error::Refused(_)));
                Err(error.to_string())
            }
        };
        match result {
            Ok(()) => {
                identity.set_removed(false);
                return Ok(());
            }
            Err(error) => last_error = error,
        }
    }
    // A server that lags may still renew a removed node, but none refuses a node that is not.
    if refusals > 0 {
        identity.set_removed(true);
    } else if responses > 0
        && identity
            .trust()
            .removals
            .get(identity.profile().id)
            .is_none()
    {
        identity.set_removed(false);
    }
    Err(last_error)
}

/// Uses the link, unless an expired certificate or a missed rotation may have failed its handshake.
/// A connection without a certificate, which follows the trust anchor, then takes its place.
async fn request(identity: &LocalIdentity, server: HostPort) -> Result<Renewal, client::Error> {
    let connected = identity.link().connect(&server).await;
    let credentials = identity.credentials();
    match connected {
        Ok(session) => {
            Box::pin(client::renew_on(
                |request| async move { EnrollmentClient::new(session).renew(request).await },
                server,
                &credentials,
                ATTEMPT_TIMEOUT,
            ))
            .await
        }
        Err(DialError::Handshake(_)) => {
            Box::pin(client::renew_from(
                vec![server],
                &credentials,
                ATTEMPT_TIMEOUT,
            ))
            .await
        }
        Err(error) => {
            let reason = error.to_string();
            Err(client::Error::Unreachable(vec![client::Failure {
                server,
                reason,
                kind: client::FailureKind::Other,
            }]))
        }
    }
}

pub(super) fn consider(
    identity: &LocalIdentity,
    renewal: Renewal,
    goal: Goal,
) -> Result<(), String> {
    let current = identity.trust();
    // A server belongs to the mesh of its own store, not to a copy made from a snapshot.
    let is_server = identity.profile().role == mesh_identity::Role::Server;
    if is_server && renewal.trust.mesh_id != current.mesh_id {
        return Err("the server belongs to another mesh with the same CA".to_owned());
    }
    if goal == Goal::NewerTrust && !renewal.trust.supersedes(&current) {
        return Err("the server's trust document is not newer".to_owned());
    }
    // Another server certifies the recorded hosts, which may not be this server's. So its
    // certificate is only a way back into the mesh, until `renew_server` can sign one.
    if is_server && goal == Goal::NewerTrust {
        let mut updated = identity.credentials();
        updated.update_trust(renewal.trust.clone());
        if !updated.needs_renewal(unix_now()) {
            identity.update_trust(renewal.trust);
            return Ok(());
        }
    }
    accept(identity, renewal.certificate, renewal.trust)
}

fn accept(identity: &LocalIdentity, certificate: Certificate, trust: Trust) -> Result<(), String> {
    let expires = certificate.not_after();
    identity
        .accept_renewal(certificate, trust)
        .map_err(|error| error.to_string())?;
    identity.counters().renewals.fetch_add(1, Ordering::Relaxed);
    tracing::debug!(expires, "renewed this node's certificate");
    if identity.credentials().needs_renewal(unix_now()) {
        return Err(RenewalSchedule::ALREADY_DUE.to_owned());
    }
    Ok(())
}

/// Decides when to attempt a renewal, and reports failures.
struct Renewer {
    changes: watch::Receiver<Credentials>,
    /// The certificate, unless its root is being retired. Checking that costs a signature
    /// verification, so it is done only when the credentials change.
    usable: Option<Certificate>,
    schedule: RenewalSchedule,
    has_warned: bool,
}

impl Renewer {
    fn new(identity: &LocalIdentity) -> Self {
        let mut changes = identity.watch_credentials();
        changes.mark_changed();
        Self {
            changes,
            usable: None,
            schedule: RenewalSchedule::default(),
            has_warned: false,
        }
    }

    fn is_due(&mut self) -> bool {
        let (credentials, now) = (self.changes.borrow_and_update(), unix_now());
        if credentials.has_changed() {
            self.usable =
                (!credentials.needs_renewal(now)).then(|| credentials.certificate.clone());
        }
        self.usable
            .as_ref()
            .is_none_or(|certificate| certificate.needs_renewal(now))
    }

    /// Waits until a renewal may have become due.
    async fn wait(&mut self) {
        if let Ok(Ok(())) =
            tokio::time::timeout(RenewalSchedule::CLOCK_INTERVAL, self.changes.changed()).await
        {
            self.changes.mark_changed();
        }
    }

    /// Records the result of an attempt, and backs off after a failure.
    async fn record(&mut self, identity: &LocalIdentity, result: Result<(), String>) {
        identity.problems().renewal = result.clone().err();
        if result.is_ok() {
            self.schedule = RenewalSchedule::default();
            if std::mem::take(&mut self.has_warned) {
                tracing::info!("renewed this node's certificate");
            }
            return;
        }
        identity
            .counters()
            .renewal_failures
            .fetch_add(1, Ordering::Relaxed);
        if !self.has_warned
            && !identity.is_removed()
            && let Some(warning) = identity.warning()
        {
            self.has_warned = true;
            tracing::warn!("{warning}");
        }
        let now = Instant::now();
        pause(identity, self.schedule.fail(now) - now).await;
    }
}

#[cfg(test)]
mod tests {
    use mesh_identity::{
        CERTIFICATE_TTL_DEFAULT, CaRecord, CredentialsDir, GossipKeys, KeyPair, Profile, Removals,
        TrustDomain,
    };
    use model::{MeshId, NodeId};
    use node_base::options::NodeOptions;

    use super::*;
    use crate::identity::founding::server_record;

    #[tokio::test]
    async fn a_server_takes_newer_trust_without_the_certificate_for_other_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = NodeOptions::new("n1".parse().unwrap());
        options.data_dir = dir.path().to_owned();
        let (key, now) = (KeyPair::generate(), unix_now());
        let (ca, keys) =
            CaRecord::generate(TrustDomain::generate(), CERTIFICATE_TTL_DEFAULT, now).unwrap();
        let mut record = server_record(&options, NodeId::default(), &key, now);
        let own = Credentials {
            profile: Profile::of(&record, None),
            certificate: ca.issue(&keys, record.subject(), now).unwrap(),
            trust: Trust::new(MeshId(1), 1, &ca, [&record], Removals::default()),
            gossip_keys: Some(GossipKeys::generate()),
            key,
        };
        CredentialsDir::of_node(dir.path()).save(&own).unwrap();
        let identity = LocalIdentity::load(&options).unwrap().unwrap();

        record.hosts = vec!["copy.test".to_owned()];
        let renewal = Renewal {
            certificate: ca.issue(&keys, record.subject(), now).unwrap(),
            trust: Trust::new(MeshId(1), 2, &ca, [&record], Removals::default()),
            server_time: now,
            server: "n2.test:2379".parse().unwrap(),
        };
        consider(&identity, renewal, Goal::NewerTrust).unwrap();
        assert_eq!(identity.trust().revision, 2);
        assert_eq!(identity.certificate().pem(), own.certificate.pem());
    }
}
