//! `skein join --rejoin`: gives an agent a new identity, and keeps its last-known-good config.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use cli_base::client::enrollment::unless_resuming;
use cli_base::error::CommandError;
use cli_base::output::Output;
use mesh_identity::{Credentials, CredentialsDir, Role, Token, client};
use store_disk::DataDir;

use super::attempt;
use crate::node::flags::Node;

/// How long each of two checks may delay the start while the servers are down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Where the new credentials are kept until they are complete.
const STAGING_DIR: &str = "credentials.new";
/// Where the old node id is moved before it is deleted.
const FORMER_DIR: &str = "former-identity";

/// Enrolls the agent again unless the token's mesh knows it. If that fails, it starts as it is.
pub(super) async fn run(
    node: &Node,
    token: &Token,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let Some(current) = node.credentials_dir().load()? else {
        return Ok(());
    };
    // The token's servers may be gone. Those that the agent knows count if the token is for their CA.
    let (mut token, trust) = (token.clone(), &current.trust);
    if trust.has_had_root(token.root) {
        token
            .servers
            .retain(|server| trust.client_addresses().all(|known| known != server));
        token.servers.splice(..0, trust.client_addresses().cloned());
    }
    let token = &token;
    let servers = attempt::servers(node, token);
    if client::renew_from(servers, &current, CHECK_TIMEOUT)
        .await
        .is_ok()
    {
        return Ok(());
    }
    let data_dir =
        DataDir::open(node.data_dir()).map_err(|it| CommandError::failed(it.to_string()))?;
    let staged = CredentialsDir::new(node.data_dir().join(STAGING_DIR));
    if let Err(error) = Box::pin(enroll(node, token, &current, &staged, timeout)).await {
        output.note(&format!(
            "did not enroll again, and keeps its identity: {error}"
        ));
        return Ok(());
    }
    install(data_dir, &node.data_dir(), &staged).map_err(|error| {
        CommandError::failed(format!(
            "failed to replace the agent's identity: {error}; run the command again"
        ))
    })?;
    output.note("enrolled again with a new identity");
    Ok(())
}

async fn enroll(
    node: &Node,
    token: &Token,
    current: &Credentials,
    staged: &CredentialsDir,
    timeout: Duration,
) -> Result<(), CommandError> {
    // Each silent server delays the next by a second.
    let time = CHECK_TIMEOUT.max(Duration::from_secs(
        attempt::servers(node, token).len() as u64
    ));
    let checked = attempt::enrollment(node, token, time)?
        .check(None, None)
        .await;
    if unless_resuming(checked, staged)?.is_some_and(|grant| grant.role != Role::Agent) {
        return Err(CommandError::usage("--rejoin needs an agent's token"));
    }
    let (mut node, profile) = (node.clone(), &current.profile);
    node.name.get_or_insert_with(|| profile.name.clone());
    if profile.is_advertise_detected != Some(true) && node.advertise.is_none() {
        node.advertise = profile
            .advertise
            .as_ref()
            .and_then(|host| host.parse().ok());
    }
    attempt::join(&node, token, staged, timeout).await.map(drop)
}

/// Also replaces the node id, which gossip ignores after a removal.
fn install(data_dir: DataDir, path: &Path, staged: &CredentialsDir) -> Result<(), Box<dyn Error>> {
    data_dir.prepare_new_identity()?;
    data_dir.replace(FORMER_DIR)?;
    std::fs::remove_dir_all(path.join(FORMER_DIR))?;
    let target = CredentialsDir::of_node(path);
    target.remove()?;
    Ok(atomic_file::publish(staged.path(), target.path())?)
}
