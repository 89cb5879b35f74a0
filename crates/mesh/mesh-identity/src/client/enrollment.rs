//! Exchanges a token for credentials.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use control_api::identity::enrollment_client::EnrollmentClient;
use control_api::identity::{self as api, CheckRequest, JoinRequest};
use model::{Host, HostPort, NodeName};
use tls::{Anchor, PeerCertificate, ServerCheck};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;

use super::error::{Error, FailureKind, check_clock};
use super::servers::{Servers, Timeouts, invalid, require_server};
use crate::certificate::Certificate;
use crate::clock::unix_now;
use crate::credentials::{Credentials, Profile};
use crate::gossip::GossipKeys;
use crate::id::Role;
use crate::key::{KeyPair, Proof};
use crate::record::Addresses;
use crate::token::Token;
use crate::trust::Trust;

const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// The pause before all servers are tried again. The mesh may be starting, or electing a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The servers of a token. Nothing is sent to one before it has been verified against the token.
#[derive(Debug)]
pub struct Enrollment {
    token: Token,
    servers: Servers,
    timeout: Duration,
    /// Set when a server's certificate is not valid at this machine's time.
    clock_error: Arc<OnceLock<Error>>,
}

/// What a usable token grants.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The token's role.
    pub role: Role,
    /// The addresses of the server that responded.
    pub server: Addresses,
    /// Why that server could not connect to the caller's peer address.
    pub peer_error: Option<String>,
}

/// The node or login that requests an identity.
#[derive(Debug, Clone)]
pub struct Applicant {
    /// Its name.
    pub name: NodeName,
    /// The host that a node advertises by default.
    pub advertise: Option<Host>,
    /// The hosts for a node's certificate.
    pub hosts: Vec<String>,
    /// A node's addresses.
    pub addresses: Option<Addresses>,
    /// The addresses from `--server`, which a login keeps using.
    pub servers: Vec<HostPort>,
}

impl Enrollment {
    /// Does not connect yet. Each call is retried for up to `timeout`.
    pub fn new(token: Token, timeout: Duration) -> Result<Self, Error> {
        let clock_error = Arc::<OnceLock<Error>>::default();
        let anchor = Anchor::Fingerprint(token.root.0);
        let check = server_check(Arc::clone(&clock_error));
        Ok(Self {
            servers: Servers::new(token.servers.clone(), anchor, check)?,
            token,
            timeout,
            clock_error,
        })
    }

    /// Checks the token without using it, and the clock. If they are given, the server also checks
    /// that a node may take `name`, and connects to `peer_address`.
    pub async fn check(
        &mut self,
        name: Option<&NodeName>,
        peer_address: Option<&HostPort>,
    ) -> Result<Grant, Error> {
        let request = CheckRequest {
            token: Some(self.token.proof()),
            name: name.map(NodeName::to_string).unwrap_or_default(),
            peer_address: peer_address.map(HostPort::to_string).unwrap_or_default(),
        };
        let checked = self.call(move |mut client| {
            let request = request.clone();
            async move {
                let response = client.check(request).await?.into_inner();
                Ok((response.server_time, decode_grant(response)?))
            }
        });
        let (server_time, grant) = checked.await?;
        check_clock(unix_now(), server_time)?;
        Ok(grant)
    }

    /// Uses the token. Repeating this with the same `key` returns the same identity.
    ///
    /// # Errors
    /// After any error but [`Error::Refused`], the identity may exist.
    pub async fn join(
        &mut self,
        key: &KeyPair,
        applicant: Applicant,
    ) -> Result<Credentials, Error> {
        let request = JoinRequest {
            token: Some(self.token.proof()),
            public_key: key.public_key().to_der().into(),
            signature: key.sign(Proof::Join(self.token.id)).into(),
            name: applicant.name.to_string(),
            hosts: applicant.hosts,
            addresses: applicant.addresses.as_ref().map(Addresses::to_api),
            node_id: 0,
        };
        let key = key.clone();
        let joined = self.call(move |mut client| {
            let (request, key) = (request.clone(), key.clone());
            async move { decode_credentials(client.join(request).await?.into_inner(), key) }
        });
        let mut credentials = joined.await?;
        credentials.profile.advertise = applicant.advertise.as_ref().map(Host::to_string);
        credentials.profile.servers = applicant.servers;
        Ok(credentials)
    }

    async fn call<T, F>(
        &mut self,
        call: impl Fn(EnrollmentClient<Channel>) -> F + Clone + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send,
    {
        let deadline = Instant::now() + self.timeout;
        let mut best_error: Option<Error> = None;
        loop {
            let timeouts = Timeouts {
                total: deadline.saturating_duration_since(Instant::now()),
                hedge_after: HEDGE_AFTER,
            };
            let error = match self.servers.call(timeouts, call.clone()).await {
                Ok(reply) => {
                    self.servers.prefer(&reply.server);
                    return Ok(reply.value);
                }
                Err(error @ Error::Unreachable(_)) => error,
                Err(error) => return Err(error),
            };
            if let Some(error) = self.clock_error.get() {
                return Err(error.clone());
            }
            // The last round may only have run out of time, and the first may predate the detection
            // of the servers that are down.
            let rank = |error: &Error| error.main_failure().map(|it| it.kind);
            let is_newer_view = rank(&error) == Some(FailureKind::NoQuorum);
            best_error.take_if(|best| is_newer_view || rank(best) < rank(&error));
            let error = best_error.get_or_insert(error);
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(error.clone());
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Accepts only a server with a current certificate, because it will see the token's secret.
fn server_check(clock_error: Arc<OnceLock<Error>>) -> ServerCheck {
    Arc::new(move |peer| {
        require_server(peer)?;
        check_dates(peer, unix_now()).map_err(|error| clock_error.get_or_init(|| error).to_string())
    })
}

fn check_dates(peer: &PeerCertificate, now: u64) -> Result<(), Error> {
    if (peer.not_before..=peer.not_after).contains(&now) {
        return Ok(());
    }
    let [now, from, until] = [now, peer.not_before, peer.not_after].map(tls::date);
    Err(Error::Clock(format!(
        "this machine's clock shows {now}, but the server's certificate is valid from {from} to \
         {until}"
    )))
}

fn decode_role(role: i32) -> Result<Role, Status> {
    Role::from_api(role).ok_or_else(|| invalid("unknown role"))
}

fn decode_grant(response: api::CheckResponse) -> Result<Grant, Status> {
    Ok(Grant {
        role: decode_role(response.role)?,
        server: Addresses::from_api(&response.server.unwrap_or_default()).map_err(invalid)?,
        peer_error: Some(response.peer_error).filter(|error| !error.is_empty()),
    })
}

fn decode_credentials(response: api::JoinResponse, key: KeyPair) -> Result<Credentials, Status> {
    let identity = response.identity.unwrap_or_default();
    let role = decode_role(identity.role)?;
    let gossip_keys = response.gossip_keys.as_ref().and_then(GossipKeys::from_api);
    if role.is_node() && gossip_keys.is_none() {
        return Err(invalid("no gossip keys"));
    }
    let certificate: Certificate = response.certificate.parse().map_err(invalid)?;
    if *certificate.public_key() != key.public_key() {
        return Err(invalid("the certificate is for another key"));
    }
    Ok(Credentials {
        profile: Profile {
            id: identity.id.parse().map_err(invalid)?,
            role,
            name: identity.name.parse().map_err(invalid)?,
            labels: identity.labels,
            advertise: None,
            is_advertise_detected: None,
            is_off_default_route: false,
            local_client_addr: None,
            tls_names: Vec::new(),
            servers: Vec::new(),
            token_root: None,
        },
        key,
        certificate,
        trust: Trust::from_json(&response.trust).map_err(invalid)?,
        gossip_keys,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_goes_only_to_a_server_with_a_current_certificate() {
        let clock_error = Arc::<OnceLock<Error>>::default();
        let check = server_check(Arc::clone(&clock_error));
        let peer = |role: &str, not_after| PeerCertificate {
            uri: format!("spiffe://test.skein/{role}/0123456789abcdef"),
            key_hash: [1; 32],
            root_hash: [2; 32],
            not_before: 0,
            not_after,
        };
        let later = unix_now() + 3_600;
        assert_eq!(check(&peer("server", later)), Ok(()));
        assert!(check(&peer("agent", later)).is_err());
        assert!(check(&peer("admin", later)).is_err());
        assert_eq!(clock_error.get(), None);
        assert!(check(&peer("server", 1)).is_err());
        assert!(matches!(clock_error.get(), Some(Error::Clock(_))));
    }
}
