//! A command's connection to the mesh, with typed calls of `skein.v1`.
//!
//! `store-client` handles failover and retries.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use control_api::MESSAGE_BYTES_MAX;
use control_api::v1;
use control_api::v1::config_client::ConfigClient;
use control_api::v1::mesh_client::MeshClient;
use store_client::{CallChannel, Client, ClientOptions, Credentials};
use tls::Dialer;

use crate::client::explain;
use crate::client::identity::{Identity, PACKAGE_DATA_DIR, service_endpoint, skipped_directory};
use crate::client::keys::explain_full_store;
use crate::client::mesh::SelectedMesh;
use crate::client::options::Options;
use crate::client::quorum;
use crate::error::{CommandError, PERMISSION_REMEDY};
use crate::output::Output;

/// The endpoint without `--endpoints`, a login or a data directory.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// Connect timeout per endpoint when there are several, capped by the request timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A command that connects to the mesh.
#[allow(async_fn_in_trait, reason = "a command stays on one thread")]
pub trait MeshCommand {
    /// Runs the command and writes its result.
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError>;
}

/// The client and the connection settings of one command.
pub struct Session {
    client: Client,
    endpoints: Vec<String>,
    credentials: Option<Credentials>,
    timeout: Duration,
    tls: Option<Dialer>,
    namespace: Option<String>,
    /// The identity whose certificate the session presents.
    identity: Option<Arc<Identity>>,
    mesh: SelectedMesh,
}

/// Time that blocking tasks get to finish after a command.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs `command` in a new runtime and session.
pub fn run(
    command: impl MeshCommand,
    options: &Options,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    run_boxed(Box::new(command), options, output)
}

/// A command without its type, so that the code around it is compiled once.
trait BoxedCommand {
    fn start<'a>(self: Box<Self>, session: &'a Session, output: &'a mut Output<'_>) -> Running<'a>
    where
        Self: 'a;
}

impl<C: MeshCommand> BoxedCommand for C {
    fn start<'a>(self: Box<Self>, session: &'a Session, output: &'a mut Output<'_>) -> Running<'a>
    where
        Self: 'a,
    {
        Box::pin(self.run(session, output))
    }
}

type Running<'a> = Pin<Box<dyn Future<Output = Result<(), CommandError>> + 'a>>;

fn run_boxed(
    command: Box<dyn BoxedCommand + '_>,
    options: &Options,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    block_on(Box::pin(async {
        let session = Session::resolve(options).await?;
        if let Some(skipped) = session
            .tls
            .as_ref()
            .and_then(|_| skipped_directory(options))
        {
            output.note(&skipped);
        }
        let result = command.start(&session, output).await;
        session.report_failover(output);
        let Err(mut error) = result else {
            return Ok(());
        };
        explain_full_store(&session.client, &mut error).await;
        let is_unreachable = quorum::explain_in(&session, &mut error).await;
        let is_default = options.endpoints.is_empty()
            && session.tls.is_none()
            && session.endpoints == [DEFAULT_ENDPOINT];
        if is_default && tls::is_mismatch(&error.message) {
            let package_dir = std::fs::read_dir(PACKAGE_DATA_DIR);
            let package_error = package_dir.err().map(|it| it.kind());
            error.message = lacks_credentials(skipped_directory(options), package_error);
        } else if is_default && is_unreachable {
            let skipped = skipped_directory(options);
            let advice = match &skipped {
                Some(skipped) => skipped,
                None => first_steps(DEFAULT_ENDPOINT).await,
            };
            error.message = format!("{}; {advice}", error.message);
        } else if service_endpoint(options).is_some() {
            error = with_service_remedy(error);
        }
        Err(error)
    }))
}

/// A service can inspect neither users nor roles, and has usually left out its prefix.
fn with_service_remedy(mut error: CommandError) -> CommandError {
    if let Ok(prefix) = std::env::var("SKEIN_KEYS_PREFIX") {
        let remedy = format!(
            "use a key below {prefix}, which a Service's `keys.prefix` lets it write or lock only with \
             `access: readwrite`, or ask an admin to grant this service access"
        );
        error.message = error.message.replace(PERMISSION_REMEDY, &remedy);
    }
    error
}

/// The error for a user who has selected no mesh, while the default endpoint speaks TLS. Changing
/// only the scheme would not help. `package_error` is from reading the packaged data directory.
fn lacks_credentials(skipped: Option<String>, package_error: Option<io::ErrorKind>) -> String {
    let remedy = match (&skipped, package_error) {
        (Some(skipped), _) => skipped,
        (None, Some(io::ErrorKind::PermissionDenied)) => {
            "run the command with sudo, which uses those of the system service, or log in with \
             `skein login TOKEN`"
        }
        (None, _) => {
            "run `skein login TOKEN`, change to the directory in which the node was started, or \
             pass its --data-dir; for a node with certificate files, pass --cacert"
        }
    };
    format!("the node at {DEFAULT_ENDPOINT} requires TLS, and no credentials were found; {remedy}")
}

/// Advice for a user who has selected no mesh, and gets no response from the default endpoint.
async fn first_steps(endpoint: &str) -> &'static str {
    let connect = tokio::net::TcpStream::connect(endpoint);
    // A port that is open, but does not respond to plaintext, belongs to a secure mesh.
    if let Ok(Err(_)) = tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
        "if `skein demo` is running, paste the first command that it shows; to use an existing \
         mesh, run `skein login TOKEN`; to start one, run `skein init`"
    } else {
        "in a mesh made by `skein init`, run `skein login TOKEN`, change to the directory in which \
         the node was started, or pass its --data-dir (with sudo, the packaged node needs no flag)"
    }
}

/// Runs `work` in a new runtime. It is boxed, so that this is not monomorphized for every command.
pub fn block_on(
    work: Pin<Box<dyn Future<Output = Result<(), CommandError>> + '_>>,
) -> Result<(), CommandError> {
    // A command waits on one connection, so one thread is enough.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::failed(format!("failed to start the runtime: {error}")))?;
    let done = runtime.block_on(work);
    // An interrupted command must not wait for a file that is still being read.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    done
}

impl quorum::Servers for Session {
    fn store(&self) -> &Client {
        self.store()
    }

    fn endpoints(&self) -> &[String] {
        self.endpoints()
    }

    fn client_for(&self, endpoint: &str) -> Result<Client, CommandError> {
        self.client_for(endpoint)
    }
}

impl Session {
    /// Creates a session from `options`, completed by the login or data directory that they select.
    async fn resolve(options: &Options) -> Result<Self, CommandError> {
        if let Some(endpoint) = service_endpoint(options) {
            return Self::new(vec![endpoint], None, None, options);
        }
        let Some(identity) = Identity::select(options)? else {
            return Self::open(options);
        };
        let has_user = options.user.as_ref().is_some_and(|user| !user.is_empty());
        let is_presented = options.cert.is_none() && !has_user;
        if is_presented {
            identity.refresh().await?;
        }
        if is_presented && options.cacert.is_none() {
            let identity = Arc::new(identity);
            let mut session = Self::of_identity(Arc::clone(&identity), options)?;
            session.client = session.client.follow_identity(Arc::clone(&identity.loaded));
            return Ok(session);
        }
        let dir = identity.dir();
        let mesh = SelectedMesh::new(options, Some(&identity), &identity.endpoints());
        let follows_members = options.endpoints.is_empty();
        let mut options = options.clone();
        options.endpoints = identity.endpoints();
        options.cacert.get_or_insert_with(|| dir.ca_file());
        if is_presented {
            (options.cert, options.key) = (Some(dir.certificate_file()), Some(dir.key_file()));
        }
        let mut session = Self::open(&options)?;
        if follows_members {
            session.client = session.client.follow_members();
        }
        Ok(Self { mesh, ..session })
    }

    /// Creates a session that presents the certificate of `identity`.
    pub fn of_identity(identity: Arc<Identity>, options: &Options) -> Result<Self, CommandError> {
        let session = Self::new(identity.endpoints(), Some(identity.dialer()), None, options)?;
        Ok(Self {
            mesh: SelectedMesh::new(options, Some(&identity), &session.endpoints),
            identity: Some(identity),
            ..session
        })
    }

    /// Creates a session from `options` alone. It connects on first use.
    pub fn open(options: &Options) -> Result<Self, CommandError> {
        let mut endpoints = options.endpoints.clone();
        if endpoints.is_empty() {
            endpoints.push(DEFAULT_ENDPOINT.to_owned());
        }
        Self::new(endpoints, options.tls()?, options.credentials()?, options)
    }

    fn new(
        endpoints: Vec<String>,
        tls: Option<Dialer>,
        credentials: Option<Credentials>,
        options: &Options,
    ) -> Result<Self, CommandError> {
        let client = connect(
            &endpoints,
            options.timeout,
            tls.clone(),
            credentials.clone(),
        )?;
        let (timeout, namespace) = (options.timeout, options.namespace.clone());
        Ok(Self {
            mesh: SelectedMesh::new(options, None, &endpoints),
            client,
            endpoints,
            credentials,
            timeout,
            tls,
            namespace,
            identity: None,
        })
    }

    /// Renews the session's certificate now, if it is from the built-in CA.
    pub async fn refresh_credentials(&self) -> Result<(), CommandError> {
        match &self.identity {
            Some(identity) => Ok(identity.refresh().await?),
            None => Ok(()),
        }
    }

    /// Names the endpoint that responded, if it was not the first.
    fn report_failover(&self, output: &mut Output<'_>) {
        if let Some(failover) = self.client.last_failover() {
            let skipped: Vec<_> = failover.skipped.iter().map(ToString::to_string).collect();
            let (endpoint, skipped) = (failover.endpoint, skipped.join("; "));
            output.note(&format!("served by {endpoint}; skipped {skipped}"));
        }
    }

    /// The endpoints, in the order in which they are tried.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The name of the mesh, and the flags that select it.
    pub fn mesh(&self) -> &SelectedMesh {
        &self.mesh
    }

    /// The client for etcd's API.
    pub fn store(&self) -> &Client {
        &self.client
    }

    /// Returns a client for one specific node.
    pub fn client_for(&self, endpoint: &str) -> Result<Client, CommandError> {
        let (tls, credentials) = (self.tls.clone(), self.credentials.clone());
        connect(&[endpoint.to_owned()], self.timeout, tls, credentials)
    }

    /// Returns a client that also fails over to the servers that are not among the endpoints.
    pub async fn client_for_all_servers(&self) -> Client {
        let nodes = self.status().await.unwrap_or_default().nodes;
        let servers = nodes.into_iter().filter(|it| it.role() != v1::Role::Agent);
        let mut endpoints = self.endpoints.clone();
        for address in servers.filter_map(|server| Some(server.addresses?.client)) {
            if !address.is_empty() && !endpoints.iter().any(|it| it.ends_with(&address)) {
                endpoints.push(address);
            }
        }
        let (tls, credentials) = (self.tls.clone(), self.credentials.clone());
        connect(&endpoints, self.timeout, tls, credentials).unwrap_or_else(|_| self.client.clone())
    }

    /// The request timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The value of `--namespace`. A command that uses it must be listed in `cli/namespace.rs`.
    pub fn namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Changes the config.
    pub async fn apply(
        &self,
        request: v1::ApplyRequest,
    ) -> Result<v1::ApplyResponse, CommandError> {
        let call = |channel: CallChannel| {
            let request = request.clone();
            async move {
                let mut client = ConfigClient::new(channel)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX);
                Ok(client.apply(request).await?.into_inner())
            }
        };
        // A dry run changes nothing, so it can always be retried on another endpoint.
        let response = if request.dry_run {
            self.client.read(call).await
        } else {
            self.client.write_once(call).await
        };
        Ok(response?)
    }

    /// Starts a rotation of the data key.
    pub async fn rotate_data_key(&self) -> Result<v1::RotateDataKeyResponse, CommandError> {
        let call = |channel| async move {
            let request = v1::RotateDataKeyRequest {};
            let response = ConfigClient::new(channel).rotate_data_key(request).await?;
            Ok(response.into_inner())
        };
        Ok(self.client.write(call).await?)
    }

    /// Returns the status of every node, as seen by the node that responds.
    pub async fn status(&self) -> Result<v1::StatusResponse, CommandError> {
        let call = |channel| async move {
            Ok(mesh(channel)
                .status(v1::StatusRequest {})
                .await?
                .into_inner())
        };
        Ok(self.client.read(call).await?)
    }

    /// Returns every node known to gossip.
    pub async fn peers(&self) -> Result<v1::PeersResponse, CommandError> {
        let call = |channel| async move {
            Ok(mesh(channel).peers(v1::PeersRequest {}).await?.into_inner())
        };
        Ok(self.client.read(call).await?)
    }

    /// Explains a request on `node`, or on the first endpoint that responds.
    pub async fn explain(
        &self,
        node: Option<&str>,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, CommandError> {
        let call = |channel| {
            let request = request.clone();
            Box::pin(explain::call(channel, request))
        };
        let response = match node {
            None => self.client.read(call).await,
            Some(name) => {
                let address = self.client_address(name).await?;
                self.client_for(&address)?.read(call).await
            }
        };
        Ok(response?)
    }

    /// Returns the graph of the responding node's active config.
    pub async fn graph(&self) -> Result<v1::GraphResponse, CommandError> {
        let call = |channel| async move {
            Ok(mesh(channel).graph(v1::GraphRequest {}).await?.into_inner())
        };
        Ok(self.client.read(call).await?)
    }

    async fn client_address(&self, name: &str) -> Result<String, CommandError> {
        let nodes = self.status().await?.nodes;
        let Some(node) = nodes.iter().find(|node| node.name == name) else {
            let names: Vec<_> = nodes.iter().map(|node| &*node.name).collect();
            let known = names.join(", ");
            return Err(CommandError::not_found(format!(
                "no node is named `{name}`; the nodes are: {known}"
            )));
        };
        match node.addresses.as_ref().map(|addresses| &addresses.client) {
            Some(address) if !address.is_empty() => Ok(address.clone()),
            _ => Err(CommandError::failed(format!(
                "the client address of node `{name}` is unknown; specify it with --endpoints"
            ))),
        }
    }
}

fn connect(
    endpoints: &[String],
    timeout: Duration,
    tls: Option<Dialer>,
    credentials: Option<Credentials>,
) -> Result<Client, CommandError> {
    let connect_timeout = match endpoints {
        // With no other endpoint, use most of the timeout. Failing before the deadline proves that
        // nothing was sent.
        [_] => timeout - timeout / 10,
        _ => timeout.min(CONNECT_TIMEOUT),
    };
    let options = ClientOptions {
        deadline: timeout,
        connect_timeout,
        tls,
        credentials,
    };
    Ok(Client::new(endpoints, options)?)
}

fn mesh(channel: CallChannel) -> MeshClient<CallChannel> {
    MeshClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sudo_is_suggested_only_beside_a_system_service() {
        let packaged = lacks_credentials(None, Some(io::ErrorKind::PermissionDenied));
        assert!(packaged.contains("with sudo") && !packaged.contains("https"));
        for package_error in [None, Some(io::ErrorKind::NotFound)] {
            let other = lacks_credentials(None, package_error);
            assert!(other.contains("--data-dir") && !other.contains("sudo"));
        }
    }

    #[tokio::test]
    async fn a_new_mesh_is_suggested_only_if_nothing_listens() {
        // A socket that is bound, but does not listen, refuses connections.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let endpoint = socket.local_addr().unwrap().to_string();
        assert!(first_steps(&endpoint).await.contains("demo` is running"));
        let _listener = socket.listen(1).unwrap();
        assert!(first_steps(&endpoint).await.contains("--data-dir"));
    }
}
