//! A command's connection to the node that runs in its own process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cli_base::client::identity::Identity;
use cli_base::client::options::Options;
use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_base::output::Format;
use node_base::options::NodeOptions;

/// How long each step of the node's start may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until the node accepts writes, and until other commands find it through its data directory.
pub(super) async fn open(node: &NodeOptions) -> Result<Session, CommandError> {
    retry(|| try_open(node)).await
}

/// Like [`open`], without waiting.
pub(super) async fn try_open(node: &NodeOptions) -> Result<Session, CommandError> {
    // No login or environment variable may direct this session to another mesh.
    let options = Options {
        endpoints: Vec::new(),
        context: None,
        data_dir: Some(node.data_dir.clone()),
        cacert: None,
        cert: None,
        key: None,
        namespace: None,
        output: Format::Text,
        timeout: REQUEST_TIMEOUT,
        user: None,
        password: None,
        password_file: None,
    };
    Box::pin(attempt(node, &options)).await
}

/// Repeats `step` until it succeeds. At the timeout, returns its last error.
pub(super) async fn retry<T, F>(step: impl Fn() -> F) -> Result<T, CommandError>
where
    F: Future<Output = Result<T, CommandError>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let result = Box::pin(step()).await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn attempt(node: &NodeOptions, options: &Options) -> Result<Session, CommandError> {
    let not_started = || CommandError::failed("the node's store has not started; see the log");
    let address = &node.addresses.client.advertise;
    let is_current = |identity: &Identity| {
        let trust = identity.credentials().trust;
        trust.client_addresses().any(|it| it == address)
    };
    let identity = Identity::select(options)?.filter(is_current);
    let session = Session::of_identity(Arc::new(identity.ok_or_else(not_started)?), options)?;
    let status = session.status().await?;
    let is_ready = status.has_quorum && !status.cluster_version.is_empty();
    is_ready.then_some(session).ok_or_else(not_started)
}
