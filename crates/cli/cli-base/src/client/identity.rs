//! The identity that a command uses in a mesh with the built-in CA: a login, or a node's own.

use std::io::{ErrorKind, IsTerminal};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_identity::CredentialsDir;
use store_client::identity::{
    self, ContextName, Contexts, IdentityError, context_from_environment,
};

use crate::client::options::{Options, variable};
use crate::error::CommandError;

/// The data directory of a node without `--data-dir`.
pub const DEFAULT_DATA_DIR: &str = "./skein-data";
/// The data directory of the packaged service.
pub(super) const PACKAGE_DATA_DIR: &str = "/var/lib/skein";

/// The limit for a connection to this machine.
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The credentials that a command's options select.
pub struct Identity {
    pub(super) loaded: Arc<identity::Identity>,
    /// `None` for a node's own.
    pub(super) context: Option<ContextName>,
}

impl Identity {
    /// Loads the identity that the flags, the environment or the current context select, if any.
    pub fn select(options: &Options) -> Result<Option<Self>, CommandError> {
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
            let login = Self::of_context(&name, options)?;
            // Scripts rely on the order, but a person may have just started a node here.
            if options.endpoints.is_empty()
                && std::io::stderr().is_terminal()
                && runs_another_mesh(&login)
            {
                return Err(CommandError::usage(format!(
                    "you are logged in to one mesh, and a node of another runs in {DEFAULT_DATA_DIR}; \
                     choose with --data-dir {DEFAULT_DATA_DIR} or --context {name}, or export \
                     SKEIN_DATA_DIR or SKEIN_CONTEXT"
                )));
            }
            return Ok(Some(login));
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
    pub fn of_context(name: &ContextName, options: &Options) -> Result<Self, CommandError> {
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
        let endpoints = options.endpoints.clone();
        let loaded = identity::Identity::load(dir, context.clone(), endpoints, options.timeout)?;
        let loaded = Arc::new(loaded);
        Ok(Self { loaded, context })
    }
}

/// Whether the default data directory belongs to a running server of another mesh than `login`'s.
fn runs_another_mesh(login: &Identity) -> bool {
    let Ok(Some(node)) = CredentialsDir::of_node(Path::new(DEFAULT_DATA_DIR)).load() else {
        return false;
    };
    let advertised = node
        .trust
        .server(node.profile.id)
        .and_then(|it| it.addresses.client.as_ref());
    let address = node.profile.local_client_addr.as_ref().or(advertised);
    let mut resolved = address
        .into_iter()
        .flat_map(|it| it.to_string().to_socket_addrs())
        .flatten();
    node.trust.trust_domain != login.credentials().trust.trust_domain
        && resolved.any(|it| TcpStream::connect_timeout(&it, LOCAL_CONNECT_TIMEOUT).is_ok())
}

/// The endpoint that `skein run` provides, unless the command has a mesh or credentials of its own.
/// A data directory that merely exists does not count.
pub(super) fn service_endpoint(options: &Options) -> Option<String> {
    let endpoint = variable("SKEIN_KEYS_ENDPOINT")?.into_string().ok()?;
    (!selects_mesh(options)).then_some(endpoint)
}

/// The report that the default data directory was skipped, because it is another user's.
pub(super) fn skipped_directory(options: &Options) -> Option<String> {
    let data_dir = Path::new(DEFAULT_DATA_DIR);
    let is_foreign = match CredentialsDir::of_node(data_dir).path().metadata() {
        Ok(dir) => dir.uid() != rustix::process::geteuid().as_raw(),
        Err(error) => error.kind() == ErrorKind::PermissionDenied && data_dir.is_dir(),
    };
    (is_foreign && !selects_mesh(options)).then(|| {
        format!(
            "skipped {DEFAULT_DATA_DIR}, which belongs to another user; to use it, run the command \
             as its owner, or with sudo and --data-dir {DEFAULT_DATA_DIR}"
        )
    })
}

fn selects_mesh(options: &Options) -> bool {
    let paths = [&options.data_dir, &options.cacert, &options.cert];
    !options.endpoints.is_empty()
        || options.context.is_some()
        || paths.iter().any(|it| it.is_some())
        || options.user.as_ref().is_some_and(|it| !it.is_empty())
        || variable("SKEIN_CONTEXT").is_some()
        || variable("SKEIN_DATA_DIR").is_some()
        || Contexts::locate().is_ok_and(|it| it.current().is_some())
}

impl Deref for Identity {
    type Target = identity::Identity;

    fn deref(&self) -> &Self::Target {
        &self.loaded
    }
}

impl From<IdentityError> for CommandError {
    fn from(error: IdentityError) -> Self {
        let message = error.to_string();
        match error {
            IdentityError::Directory(error) => error.into(),
            IdentityError::Renewal(error) => error.into(),
            IdentityError::NoContext(_) | IdentityError::NoCredentials(_) => {
                Self::not_found(message)
            }
            IdentityError::BadVariable(_) => Self::usage(message),
            IdentityError::Foreign(_) => Self::failed(format!(
                "{message}; if the mesh was set up again, run `skein logout` and log in with a new \
                 token; otherwise check --endpoints, or select other credentials with --context or \
                 --cacert"
            )),
            IdentityError::NoHome | IdentityError::Revoked(_) | IdentityError::Failed(_) => {
                Self::failed(message)
            }
        }
    }
}
