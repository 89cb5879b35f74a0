//! This node's own identity in a mesh with the built-in CA: its credentials as they change.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use mesh_gossip::KeyRing;
use mesh_identity::{
    Certificate, Credentials, CredentialsDir, DirectoryError, Fingerprint, GossipKeys, Profile,
    REMOVAL_DELAY_MAX, RenewalError, Trust, unix_now,
};
use mesh_link::ServerLink;
use model::reason::Explanation;
use model::{Host, HostPort};
use node_base::net::routes::{is_local_ip, is_on_default_route};
use node_base::options::NodeOptions;
use node_base::remedy::move_aside_command;
use parking_lot::{Mutex, MutexGuard};
use tls::{LoadError, MeshCredentials, ServerCheck, date};
use tokio::sync::watch;

/// What a removed node logs and reports.
const REMOVED: &str = "this node was removed from the mesh and is locked out; to add it again \
                       with a new token, run `skein join --rejoin` on an agent, and on a server \
                       move its data directory aside and run `skein join`";
/// How long after its removal delay a node may still be a member although it is being removed.
const REMOVAL_TIME: Duration = Duration::from_secs(10);
/// How long a call from another mesh is reported. That mesh repeats it within seconds.
const OTHER_MESH_TIME: Duration = Duration::from_secs(15);

/// Why the credentials in a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// They cannot be read.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// TLS does not accept them.
    #[error(transparent)]
    Tls(#[from] LoadError),
    /// They belong to a login.
    #[error(
        "the data directory holds the credentials of a login; run `skein join` in an empty one"
    )]
    NotANode,
}

/// The problems of the tasks that maintain the credentials.
#[derive(Debug, Default)]
pub(super) struct Problems {
    pub(super) renewal: Option<String>,
    pub(super) save: Option<String>,
    pub(super) address: Option<String>,
    /// The last announcement from a copy of this mesh.
    pub(super) copy: Option<(HostPort, Instant)>,
    /// The last node of another mesh that has looked for one of its servers here.
    pub(super) other_mesh: Option<(SocketAddr, Instant)>,
}

impl Problems {
    pub(super) fn copy_warning(&self) -> Option<String> {
        let (server, _) = self
            .copy
            .as_ref()
            .filter(|(_, time)| time.elapsed() < OTHER_MESH_TIME)?;
        Some(format!(
            "this node ignores a restored mesh at {server}, which ran beside its own; restore a drill \
             with --copy, or to change over, stop the old servers and restart this node"
        ))
    }
}

/// The counters behind the metrics.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) renewals: AtomicU64,
    pub(super) renewal_failures: AtomicU64,
}

/// This node's identity. Clones share it, and the keeper keeps it up to date.
#[derive(Debug, Clone)]
pub struct LocalIdentity(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    profile: Profile,
    /// The root in the token that this node was started with.
    token_root: Option<Fingerprint>,
    /// The remedy for a token from another mesh.
    move_aside: String,
    directory: CredentialsDir,
    credentials: watch::Sender<Credentials>,
    /// Follows `credentials`, for the readers that need only this and must not copy it.
    trust: watch::Sender<Arc<Trust>>,
    tls: Arc<MeshCredentials>,
    link: ServerLink,
    removed: watch::Sender<bool>,
    /// Set from the notice of a removal, or from the lock-out, until the mesh accepts the node again.
    leaving_since: watch::Sender<Option<Instant>>,
    /// How long after that notice the lock-out is due.
    removal_delay: Duration,
    problems: Mutex<Problems>,
    counters: Counters,
}

impl LocalIdentity {
    /// Loads the credentials in the data directory. Returns `None` in a mesh without the built-in
    /// CA. The node's options replace the remembered ones, which the keeper then saves.
    pub fn load(node: &NodeOptions) -> Result<Option<Self>, IdentityError> {
        let (options, client) = (&node.fleet, &node.addresses.client);
        let directory = CredentialsDir::of_node(&node.data_dir);
        let Some(mut credentials) = directory.load()? else {
            return Ok(None);
        };
        if !credentials.profile.role.is_node() {
            return Err(IdentityError::NotANode);
        }
        let profile = &mut credentials.profile;
        if let Some(advertised) = &options.advertise {
            profile.advertise = Some(advertised.host.to_string());
            profile.is_advertise_detected = Some(advertised.is_detected);
            if let Host::Ip(ip) = advertised.host
                && is_local_ip(ip)
                && let Some(is_on) = is_on_default_route(ip)
            {
                profile.is_off_default_route = !is_on;
            }
        }
        profile.tls_names.clone_from(&options.tls_names);
        profile.servers.clone_from(&options.servers);
        let is_own = |root: &Fingerprint| credentials.trust.has_had_root(*root);
        profile.token_root = options.token_root.filter(is_own).or(profile.token_root);
        profile.local_client_addr = client.behind_nat(is_local_ip);
        let trust = watch::Sender::new(Arc::new(credentials.trust.clone()));
        let tls = credentials.to_tls()?;
        let link = ServerLink::new(tls.clone(), trust.subscribe(), options.servers.clone());
        if let Some(local) = credentials.profile.local_client_addr.clone() {
            link.redirect(client.advertise.clone(), local);
        }
        let is_leaving = directory.is_marked_removed(&credentials);
        let identity = Self(Arc::new(Inner {
            leaving_since: watch::Sender::new(is_leaving.then(Instant::now)),
            profile: credentials.profile.clone(),
            token_root: options.token_root,
            move_aside: move_aside_command(&node.data_dir),
            directory,
            link,
            trust,
            tls,
            credentials: watch::Sender::new(credentials),
            removed: watch::Sender::new(false),
            removal_delay: node.drain_delay.min(REMOVAL_DELAY_MAX),
            problems: Mutex::default(),
            counters: Counters::default(),
        }));
        if let Some(warning) = identity.token_warning() {
            tracing::warn!("{warning}");
        }
        Ok(Some(identity))
    }

    /// The id, role, name and labels.
    pub fn profile(&self) -> &Profile {
        &self.0.profile
    }

    /// The credentials for this node's ports, which follow renewals.
    pub fn tls(&self) -> Arc<MeshCredentials> {
        self.0.tls.clone()
    }

    /// The newest trust document that this node has seen.
    pub fn trust(&self) -> Arc<Trust> {
        self.0.trust.borrow().clone()
    }

    pub fn watch_trust(&self) -> watch::Receiver<Arc<Trust>> {
        self.0.trust.subscribe()
    }

    /// The addresses from `--server` that the trust document does not list.
    pub fn fallback_servers(&self) -> Vec<HostPort> {
        let (trust, mut servers) = (self.trust(), self.profile().servers.clone());
        servers.retain(|server| trust.client_addresses().all(|listed| listed != server));
        servers
    }

    /// Accepts the servers of whichever trust document is the newest at the handshake.
    pub fn server_check(&self) -> ServerCheck {
        let trust = self.watch_trust();
        Arc::new(move |peer| {
            let listing = trust.borrow().check_server(peer);
            listing.map(drop).map_err(|error| error.to_string())
        })
    }

    /// This node's connections to the servers.
    pub fn link(&self) -> &ServerLink {
        &self.0.link
    }

    /// The newest gossip keys that this node has seen.
    pub(crate) fn gossip_keys(&self) -> GossipKeys {
        let keys = self.0.credentials.borrow().gossip_keys.clone();
        keys.expect("a node's credentials have gossip keys")
    }

    /// The gossip keys in the form that gossip takes.
    pub fn gossip_key_ring(&self) -> KeyRing {
        let keys = self.gossip_keys();
        let mut ring = vec![keys.primary.0];
        ring.extend(keys.secondary.map(|key| key.0));
        ring.dedup();
        KeyRing::from_keys(&ring).expect("one or two different keys")
    }

    /// Whether the mesh has removed this node's identity.
    pub fn is_removed(&self) -> bool {
        *self.0.removed.borrow()
    }

    /// Whether the mesh has removed this node, or is about to. This outlasts a restart.
    pub fn is_leaving(&self) -> bool {
        self.0.leaving_since.borrow().is_some()
    }

    /// Takes a server's notice that it is about to remove this node. Returns how long the server
    /// should wait for load balancers to notice.
    pub fn expect_removal(&self) -> Duration {
        tracing::warn!("this node is being removed, and is no longer ready");
        self.0.leaving_since.send_replace(Some(Instant::now()));
        self.0.removal_delay
    }

    pub(super) fn watch_leaving(&self) -> watch::Receiver<Option<Instant>> {
        self.0.leaving_since.subscribe()
    }

    /// Waits until the mesh has removed this node's identity.
    pub async fn removed(&self) {
        // `self` keeps the sender alive.
        let _ = self.0.removed.subscribe().wait_for(|it| *it).await;
    }

    /// Set on a lone server that has probably founded a mesh in the place of a lost disk.
    pub fn other_mesh_warning(&self) -> Option<Explanation> {
        let (from, time) = self.problems().other_mesh?;
        let is_alone = matches!(&self.trust().servers[..], [only] if only.id == self.profile().id);
        (is_alone && time.elapsed() < OTHER_MESH_TIME).then(|| {
            Explanation::new(
                format!("another mesh is contacting this address from {}", from.ip()),
                "if this machine had another data directory, start the node with that; if it lost its \
                 disk, move the data directory aside and run `skein join` or restore a backup; \
                 otherwise run `skein member remove` in that mesh, or stop it",
            )
        })
    }

    /// Set if `skein join` was given a token that is not known to be from this node's mesh. A newer
    /// trust document may show that it is.
    fn token_warning(&self) -> Option<String> {
        let (root, trust) = (self.0.token_root?, self.trust());
        (!self.profile().recognises_token(&trust, root)).then(|| {
            format!(
                "this node runs the mesh {} of its data directory, and its join token is from another \
                 mesh or very old; to join the token's mesh, stop the node, run `{}` and start it \
                 again; to stay, start it without the token",
                trust.mesh_id, self.0.move_aside
            )
        })
    }

    /// The first problem that needs an operator's attention, if any.
    pub fn warning(&self) -> Option<String> {
        if self.is_removed() {
            return Some(REMOVED.to_owned());
        }
        let certificate = self.certificate();
        let other_mesh = self.other_mesh_warning().map(|it| it.to_string());
        let problems = self.problems();
        let cause = problems.renewal.as_deref();
        certificate_warning(&certificate, cause, unix_now())
            .or_else(|| problems.save.clone())
            .or_else(|| problems.address.clone())
            .or(other_mesh)
            .or_else(|| problems.copy_warning())
            .or_else(|| self.token_warning())
    }

    pub fn certificate(&self) -> Certificate {
        self.0.credentials.borrow().certificate.clone()
    }

    pub(super) fn credentials(&self) -> Credentials {
        self.0.credentials.borrow().clone()
    }

    pub fn watch_credentials(&self) -> watch::Receiver<Credentials> {
        self.0.credentials.subscribe()
    }

    pub(super) fn directory(&self) -> &CredentialsDir {
        &self.0.directory
    }

    pub(super) fn problems(&self) -> MutexGuard<'_, Problems> {
        self.0.problems.lock()
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Takes `trust`, unless it is older than the current document.
    pub(super) fn update_trust(&self, trust: Trust) {
        self.update(|credentials| credentials.update_trust(trust));
    }

    /// Takes `keys`, unless they are older than the current ones.
    pub(super) fn update_gossip_keys(&self, keys: GossipKeys) {
        self.update(|credentials| credentials.update_gossip_keys(keys));
    }

    pub(super) fn accept_renewal(
        &self,
        certificate: Certificate,
        trust: Trust,
    ) -> Result<(), RenewalError> {
        let mut result = Ok(());
        self.update(|credentials| {
            result = credentials.accept_renewal(certificate, trust);
            result.is_ok()
        });
        result
    }

    /// Records whether the mesh has removed this node, and logs a removal once.
    pub(super) fn set_removed(&self, is_removed: bool) {
        let was_removed = self.0.removed.send_replace(is_removed);
        let limit = self.0.removal_delay + REMOVAL_TIME;
        self.0.leaving_since.send_if_modified(|since| match since {
            None if is_removed => since.replace(Instant::now()).is_none(),
            _ => since
                .take_if(|it| !is_removed && (was_removed || it.elapsed() >= limit))
                .is_some(),
        });
        if is_removed && !was_removed {
            tracing::error!("{REMOVED}");
        }
    }

    /// Applies `change`, which returns whether it changed anything, and publishes the result.
    fn update(&self, change: impl FnOnce(&mut Credentials) -> bool) {
        self.0.credentials.send_if_modified(|credentials| {
            if !change(credentials) {
                return false;
            }
            if let Err(error) = credentials.update_tls(&self.0.tls) {
                tracing::error!(%error, "failed to load this node's new credentials");
            }
            if **self.0.trust.borrow() != credentials.trust {
                self.0
                    .trust
                    .send_replace(Arc::new(credentials.trust.clone()));
            }
            true
        });
    }
}

/// A short-lived certificate is always close to its expiry, so only an overdue renewal is reported.
fn certificate_warning(certificate: &Certificate, cause: Option<&str>, now: u64) -> Option<String> {
    let (start, end) = (certificate.not_before(), certificate.not_after());
    if now < start {
        return Some(format!(
            "this node's certificate is not valid until {}; correct the clock of this machine or \
             of the servers",
            date(start)
        ));
    }
    let overdue_at = certificate.renew_at().midpoint(end);
    let verb = if now > end { "expired" } else { "expires" };
    let cause = cause.filter(|_| now >= overdue_at)?;
    Some(format!(
        "this node's certificate {verb} on {}, and cannot be renewed: {cause}",
        date(end)
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh_identity::{CaRecord, TrustDomain};

    use super::*;

    #[test]
    fn warns_only_of_an_overdue_renewal_or_a_wrong_clock() {
        const START: u64 = 1_000_000_000;
        let ttl = Duration::from_secs(1000);
        let (ca, keys) = CaRecord::generate(TrustDomain::generate(), ttl, START).unwrap();
        let subject = mesh_identity::Subject {
            id: mesh_identity::IdentityId(1),
            role: mesh_identity::Role::Agent,
            name: &"a1".parse().unwrap(),
            public_key: &mesh_identity::KeyPair::generate().public_key(),
            hosts: &[],
        };
        let certificate = ca.issue(&keys, subject, START).unwrap();
        let warning = |now| certificate_warning(&certificate, Some("no server"), now);
        assert_eq!(warning(START + 700), None);
        let late = warning(START + 800).unwrap();
        assert!(
            late.contains("expires on 2001-09-09") && late.ends_with("no server"),
            "{late}"
        );
        assert!(warning(START + 1001).unwrap().contains("expired on"));
        assert!(warning(START - 301).unwrap().contains("correct the clock"));
    }
}
