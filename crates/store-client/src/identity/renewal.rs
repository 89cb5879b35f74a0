//! The credentials of a login or a node, and their renewal while a client uses them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_identity::client::{self, Renewal};
use mesh_identity::{Credentials, CredentialsDir, unix_now};
use model::{Host, HostPort};
use parking_lot::Mutex;
use tls::{Dialer, MeshCredentials};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::contexts::ContextName;
use super::error::IdentityError;

/// The shortest time between two refreshes.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest time between two refreshes.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Credentials from a directory, which stay current while a client uses them.
pub struct Identity {
    dir: CredentialsDir,
    /// The login's context; `None` for a node, which alone writes to its directory.
    context: Option<ContextName>,
    credentials: Arc<Mutex<Credentials>>,
    tls: Arc<MeshCredentials>,
    /// `--endpoints`, which replace the addresses in the credentials.
    endpoints: Vec<String>,
    /// The server that renewed the certificate last.
    responsive: Mutex<Option<HostPort>>,
    timeout: Duration,
    refreshes: Arc<Refreshes>,
}

/// The signals between a client's calls and [`Identity::keep_fresh`].
#[derive(Debug, Default)]
pub(crate) struct Refreshes {
    wanted: Notify,
    done: Notify,
}

impl Refreshes {
    /// Makes [`Identity::keep_fresh`] refresh within a second.
    pub(crate) fn request(&self) {
        self.wanted.notify_one();
    }

    /// Requests a refresh, and returns when one ends, whether or not it has succeeded.
    pub(crate) async fn next(&self) {
        let done = self.done.notified();
        self.request();
        done.await;
    }
}

impl Identity {
    /// Reads `dir`. `endpoints` may be empty, and `timeout` limits each renewal.
    pub fn load(
        dir: CredentialsDir,
        context: Option<ContextName>,
        endpoints: Vec<String>,
        timeout: Duration,
    ) -> Result<Self, IdentityError> {
        let credentials = dir
            .load()?
            .ok_or_else(|| IdentityError::NoCredentials(dir.path().to_owned()))?;
        Ok(Self {
            tls: credentials.to_tls().map_err(failed)?,
            credentials: Arc::new(Mutex::new(credentials)),
            dir,
            context,
            endpoints,
            responsive: Mutex::default(),
            timeout,
            refreshes: Arc::default(),
        })
    }

    /// The directory with its files.
    pub fn dir(&self) -> &CredentialsDir {
        &self.dir
    }

    /// The credentials as they are now.
    pub fn credentials(&self) -> Credentials {
        self.credentials.lock().clone()
    }

    /// The endpoints to use, starting with the node's own or the one that has just responded.
    pub fn endpoints(&self) -> Vec<String> {
        if !self.endpoints.is_empty() {
            return self.endpoints.clone();
        }
        let Credentials { profile, trust, .. } = self.credentials();
        let own = || {
            let listed = trust.server(profile.id)?.addresses.client.clone()?;
            // A server that has moved needs a quorum to list its new address.
            let host = profile
                .advertise
                .as_ref()
                .filter(|_| profile.is_advertise_detected == Some(true));
            let host = host
                .and_then(|host| host.parse::<Host>().ok())
                .filter(|_| !listed.host().is_loopback());
            Some(host.map_or_else(|| listed.clone(), |host| host.with_port(listed.port())))
        };
        let responsive = self.responsive.lock().clone();
        let local = profile.local_client_addr.clone();
        let first = responsive.or(local).or_else(own);
        let listed = Vec::from_iter(trust.client_addresses().cloned());
        let others = match self.context {
            Some(_) => [profile.servers, listed],
            None => [listed, profile.servers],
        };
        let mut seen = BTreeSet::new();
        let all = first.into_iter().chain(others.concat());
        all.filter(|it| seen.insert(it.clone()))
            .map(|it| it.to_string())
            .collect()
    }

    /// A dialer that follows each [`refresh`](Self::refresh).
    pub fn dialer(&self) -> Dialer {
        let credentials = Arc::clone(&self.credentials);
        let refreshes = self.refreshes();
        let check = move |peer: &tls::PeerCertificate| {
            refreshes.wanted.notify_waiters();
            let listing = credentials.lock().trust.check_server(peer);
            listing.map(drop).map_err(|error| error.to_string())
        };
        Dialer::mesh(Arc::clone(&self.tls), Arc::new(check))
    }

    /// Brings the credentials up to date. It fails only if they are certain not to work.
    ///
    /// A login always asks a server, because it cannot otherwise know that its root was dropped or
    /// that servers have moved. A running node keeps its own files current.
    pub async fn refresh(&self) -> Result<(), IdentityError> {
        let mut credentials = self.credentials();
        if self.context.is_none() {
            credentials = self.dir.load()?.unwrap_or(credentials);
        }
        let is_valid = credentials.certificate.is_valid_at(unix_now());
        if self.context.is_some() || !is_valid {
            let timeout = if is_valid {
                self.timeout / 2
            } else {
                self.timeout
            };
            match self.renew(&credentials, timeout).await {
                Ok(renewal) => self.accept(&mut credentials, renewal)?,
                Err(client::Error::Unreachable(_)) if is_valid => {}
                Err(error) => return Err(self.explain(error)),
            }
        }
        credentials.update_tls(&self.tls).map_err(failed)?;
        *self.credentials.lock() = credentials;
        Ok(())
    }

    /// Gets current credentials from a server. Returns `false` if the identity was removed.
    pub async fn renew_unless_removed(&self) -> Result<bool, IdentityError> {
        let mut credentials = self.credentials();
        match self.renew(&credentials, self.timeout).await {
            Ok(renewal) => self.accept(&mut credentials, renewal)?,
            Err(client::Error::Refused(_)) => return Ok(false),
            Err(error) => return Err(self.explain(error)),
        }
        credentials.update_tls(&self.tls).map_err(failed)?;
        *self.credentials.lock() = credentials;
        Ok(true)
    }

    /// Refreshes the credentials until it is dropped, so that the client can reconnect.
    pub async fn keep_fresh(&self) {
        self.keep_fresh_and(|| ()).await;
    }

    pub(crate) fn has_fixed_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    pub(crate) fn refreshes(&self) -> Arc<Refreshes> {
        Arc::clone(&self.refreshes)
    }

    pub(crate) async fn keep_fresh_and(&self, refreshed: impl Fn()) {
        loop {
            let expires = self.credentials.lock().certificate.not_after();
            let pause = Duration::from_secs(expires.saturating_sub(unix_now()) / 4);
            let pause = pause.clamp(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX);
            sleep(REFRESH_INTERVAL_MIN).await;
            // A reconnect may mean that the servers have dropped the certificate's root.
            let wanted = self.refreshes.wanted.notified();
            let _ = timeout(pause - REFRESH_INTERVAL_MIN, wanted).await;
            // The client's next call reports a lasting error.
            let _ = self.refresh().await;
            refreshed();
            self.refreshes.done.notify_waiters();
        }
    }

    /// Writes a login's latest credentials, unless `logout` or `login` has replaced it meanwhile.
    ///
    /// `--endpoints` may name a copy that was restored from a snapshot. Its trust document is not
    /// saved, because it would direct all later commands to the copy.
    pub fn save(&self, credentials: &Credentials) -> Result<(), IdentityError> {
        let is_same = |saved: Credentials| {
            saved.profile.id == credentials.profile.id
                && (self.endpoints.is_empty() || saved.trust.mesh_id == credentials.trust.mesh_id)
        };
        if self.context.is_some() && self.dir.load()?.is_some_and(is_same) {
            self.dir.save(credentials)?;
        }
        Ok(())
    }

    /// Asks the servers in turn. One whose clock is wrong counts only if no other responds.
    async fn renew(
        &self,
        credentials: &Credentials,
        limit: Duration,
    ) -> Result<Renewal, client::Error> {
        let (mut addresses, mut unusable) = (self.addresses(), None);
        loop {
            match client::renew_from(addresses.clone(), credentials, limit).await {
                Ok(renewal) if !renewal.certificate.is_valid_at(unix_now()) => {
                    addresses.retain(|address| *address != renewal.server);
                    unusable = Some(renewal);
                }
                Err(error @ client::Error::Unreachable(_)) => return unusable.ok_or(error),
                result => return result,
            }
        }
    }

    fn accept(&self, credentials: &mut Credentials, renewal: Renewal) -> Result<(), IdentityError> {
        let now = unix_now();
        if !renewal.certificate.is_valid_at(now) {
            client::check_clock(now, renewal.server_time)?;
        }
        let has_changed = credentials.update_trust(renewal.trust.clone());
        if has_changed || credentials.needs_renewal(now) {
            let accepted = credentials.accept_renewal(renewal.certificate, renewal.trust);
            accepted.map_err(failed)?;
            // On a read-only file system, the client works with the copy in memory.
            let _ = self.save(credentials);
        }
        *self.responsive.lock() = Some(renewal.server);
        Ok(())
    }

    /// The endpoints that are valid. The client reports the others.
    fn addresses(&self) -> Vec<HostPort> {
        let parse = |endpoint: &String| {
            let address = endpoint.trim().trim_end_matches('/');
            address.trim_start_matches("https://").parse().ok()
        };
        self.endpoints().iter().filter_map(parse).collect()
    }

    fn explain(&self, error: client::Error) -> IdentityError {
        let source = match &self.context {
            Some(name) => format!("context `{name}`"),
            None => self.dir.path().display().to_string(),
        };
        match error {
            client::Error::Refused(_) if self.context.is_some() => IdentityError::Revoked(source),
            client::Error::Refused(message) => {
                IdentityError::Failed(format!("{source}: {message}"))
            }
            client::Error::Foreign(_) => IdentityError::Foreign(format!("{source}: {error}")),
            other => other.into(),
        }
    }
}

fn failed(error: impl std::error::Error) -> IdentityError {
    IdentityError::Failed(error.to_string())
}
