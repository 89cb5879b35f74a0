//! The identity that a command uses in a mesh with the built-in CA: a login, or a node's own.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_identity::client::{self, Renewal};
use mesh_identity::{Credentials, CredentialsDir, unix_now};
use model::{Host, HostPort};
use tls::{Dialer, MeshCredentials};

use crate::client::contexts::{ContextName, Contexts};
use crate::client::options::{Options, variable};
use crate::error::CommandError;

/// The data directory of a node without `--data-dir`.
pub(crate) const DEFAULT_DATA_DIR: &str = "./skein-data";
/// The data directory of the packaged service.
const PACKAGE_DATA_DIR: &str = "/var/lib/skein";
/// The longest time between two refreshes during a command such as `watch`.
const REFRESH_SECONDS_MAX: u64 = 30;

/// Credentials from a directory, which stay current while the command runs.
pub(crate) struct Identity {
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
}

impl Identity {
    /// Loads the identity that the flags, the environment or the current context select, if any.
    pub(crate) fn select(options: &Options) -> Result<Option<Self>, CommandError> {
        if let Some(name) = &options.context {
            return Self::of_context(name, options).map(Some);
        }
        if let Some(data_dir) = &options.data_dir {
            return Self::of_node(data_dir, options);
        }
        let is_plain = |endpoint: &String| endpoint.trim().starts_with("http://");
        let has_own_trust = options.cacert.is_some() || options.endpoints.iter().all(is_plain);
        if !options.endpoints.is_empty() && has_own_trust {
            return Ok(None);
        }
        if let Some(name) = context_from_environment()? {
            return Self::of_context(&name, options).map(Some);
        }
        if let Some(data_dir) = variable("SKEIN_DATA_DIR") {
            return Self::of_node(&PathBuf::from(data_dir), options);
        }
        if let Some(name) = Contexts::locate().ok().and_then(|it| it.current()) {
            return Self::of_context(&name, options).map(Some);
        }
        // Another user's directory could direct the command to that user's mesh.
        let dir = CredentialsDir::of_node(Path::new(DEFAULT_DATA_DIR));
        let user = rustix::process::geteuid().as_raw();
        let is_own = dir.path().metadata().is_ok_and(|it| it.uid() == user);
        // With --endpoints or other credentials, the command may be meant for another mesh.
        let has_flags = !options.endpoints.is_empty() || options.cacert.is_some();
        let packaged = CredentialsDir::of_node(Path::new(PACKAGE_DATA_DIR));
        let packaged = Some(packaged).filter(|it| !has_flags && it.key_file().exists());
        if let Some(dir) = is_own
            .then_some(dir)
            .or(packaged)
            .filter(CredentialsDir::is_set_up)
        {
            let identity = Self::load(dir, None, options)?;
            // During an adoption, the node accepts these credentials only after its restart.
            let is_adopting = identity.credentials().trust.adopting;
            return Ok((!is_adopting).then_some(identity));
        }
        Ok(None)
    }

    /// Loads the login `name`.
    pub(crate) fn of_context(name: &ContextName, options: &Options) -> Result<Self, CommandError> {
        let dir = Contexts::locate()?.existing(name)?;
        Self::load(dir, Some(name.clone()), options)
    }

    /// Returns `None` for a node without the built-in CA.
    fn of_node(data_dir: &Path, options: &Options) -> Result<Option<Self>, CommandError> {
        let dir = CredentialsDir::of_node(data_dir);
        if dir.is_set_up() {
            return Self::load(dir, None, options).map(Some);
        }
        let data_dir = data_dir.display();
        if options.endpoints.is_empty() {
            return Err(CommandError::not_found(format!(
                "{data_dir} is not the data directory of a node that was set up by `skein init` or \
                 `skein join`; correct --data-dir or SKEIN_DATA_DIR, or specify --endpoints"
            )));
        }
        Ok(None)
    }

    fn load(
        dir: CredentialsDir,
        context: Option<ContextName>,
        options: &Options,
    ) -> Result<Self, CommandError> {
        let credentials = dir.load()?.ok_or_else(|| {
            CommandError::not_found(format!("{} has no credentials", dir.path().display()))
        })?;
        Ok(Self {
            tls: credentials.to_tls().map_err(failed)?,
            credentials: Arc::new(Mutex::new(credentials)),
            dir,
            context,
            endpoints: options.endpoints.clone(),
            responsive: Mutex::default(),
            timeout: options.timeout,
        })
    }

    /// The directory with its files.
    pub(crate) fn dir(&self) -> &CredentialsDir {
        &self.dir
    }

    /// The credentials as they are now.
    pub(crate) fn credentials(&self) -> Credentials {
        lock(&self.credentials).clone()
    }

    /// The endpoints to use, starting with the node's own or the one that has just responded.
    pub(crate) fn endpoints(&self) -> Vec<String> {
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
        let first = lock(&self.responsive).clone().or_else(own);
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
    pub(crate) fn dialer(&self) -> Dialer {
        let credentials = Arc::clone(&self.credentials);
        let check = move |peer: &tls::PeerCertificate| {
            let listing = lock(&credentials).trust.check_server(peer);
            listing.map(drop).map_err(|error| error.to_string())
        };
        Dialer::mesh(Arc::clone(&self.tls), Arc::new(check))
    }

    /// Brings the credentials up to date. It fails only if they are certain not to work.
    ///
    /// A login always asks a server, because it cannot otherwise know that its root was dropped or
    /// that servers have moved. A running node keeps its own files current.
    pub(crate) async fn refresh(&self) -> Result<(), CommandError> {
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
            match client::renew_from(self.addresses(), &credentials, timeout).await {
                Ok(renewal) => self.accept(&mut credentials, renewal)?,
                Err(client::Error::Unreachable(_)) if is_valid => {}
                Err(error) => return Err(self.explain(error)),
            }
        }
        credentials.update_tls(&self.tls).map_err(failed)?;
        *lock(&self.credentials) = credentials;
        Ok(())
    }

    /// Gets current credentials from a server. Returns `false` if the identity was removed.
    pub(crate) async fn renew_unless_removed(&self) -> Result<bool, CommandError> {
        let mut credentials = self.credentials();
        match client::renew_from(self.addresses(), &credentials, self.timeout).await {
            Ok(renewal) => self.accept(&mut credentials, renewal)?,
            Err(client::Error::Refused(_)) => return Ok(false),
            Err(error) => return Err(self.explain(error)),
        }
        credentials.update_tls(&self.tls).map_err(failed)?;
        *lock(&self.credentials) = credentials;
        Ok(true)
    }

    /// Refreshes the credentials for as long as the command runs, so that it can reconnect.
    pub(crate) async fn keep_fresh(self: Arc<Self>) {
        loop {
            let expires = lock(&self.credentials).certificate.not_after();
            let pause = (expires.saturating_sub(unix_now()) / 4).clamp(1, REFRESH_SECONDS_MAX);
            tokio::time::sleep(Duration::from_secs(pause)).await;
            // The command's next call reports a lasting error.
            let _ = self.refresh().await;
        }
    }

    /// Writes a login's latest credentials, unless `logout` or `login` has replaced it meanwhile.
    ///
    /// `--endpoints` may name a copy that was restored from a snapshot. Its trust document is not
    /// saved, because it would direct all later commands to the copy.
    pub(crate) fn save(&self, credentials: &Credentials) -> Result<(), CommandError> {
        let is_same = |saved: Credentials| {
            saved.profile.id == credentials.profile.id
                && (self.endpoints.is_empty() || saved.trust.mesh_id == credentials.trust.mesh_id)
        };
        if self.context.is_some() && self.dir.load()?.is_some_and(is_same) {
            self.dir.save(credentials)?;
        }
        Ok(())
    }

    fn accept(&self, credentials: &mut Credentials, renewal: Renewal) -> Result<(), CommandError> {
        let now = unix_now();
        if !renewal.certificate.is_valid_at(now) {
            client::check_clock(now, renewal.server_time)?;
        }
        let has_changed = credentials.update_trust(renewal.trust.clone());
        if has_changed || credentials.needs_renewal(now) {
            let accepted = credentials.accept_renewal(renewal.certificate, renewal.trust);
            accepted.map_err(failed)?;
            // On a read-only file system, the command works with the copy in memory.
            let _ = self.save(credentials);
        }
        *lock(&self.responsive) = Some(renewal.server);
        Ok(())
    }

    /// The endpoints that are valid. The session reports the others.
    fn addresses(&self) -> Vec<HostPort> {
        let parse = |endpoint: &String| {
            let address = endpoint.trim().trim_end_matches('/');
            address.trim_start_matches("https://").parse().ok()
        };
        self.endpoints().iter().filter_map(parse).collect()
    }

    fn explain(&self, error: client::Error) -> CommandError {
        let source = match &self.context {
            Some(name) => format!("context `{name}`"),
            None => self.dir.path().display().to_string(),
        };
        CommandError::failed(match error {
            client::Error::Refused(_) if self.context.is_some() => format!(
                "the login of {source} was revoked; get a new token and run `skein login TOKEN`"
            ),
            client::Error::Refused(message) => format!("{source}: {message}"),
            client::Error::Foreign(_) => format!(
                "{source}: {error}; check --endpoints, or select other credentials with --context \
                 or --cacert"
            ),
            other => return other.into(),
        })
    }
}

/// The context that `SKEIN_CONTEXT` names.
pub(crate) fn context_from_environment() -> Result<Option<ContextName>, CommandError> {
    let name = variable("SKEIN_CONTEXT").map(|name| name.to_string_lossy().parse());
    let name = name.transpose();
    name.map_err(|error| CommandError::usage(format!("SKEIN_CONTEXT: {error}")))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn failed(error: impl std::error::Error) -> CommandError {
    CommandError::failed(error.to_string())
}
