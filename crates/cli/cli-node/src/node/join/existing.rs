//! Refuses a `join` whose data directory cannot become a node of the token's mesh.

use std::time::Duration;

use cli_base::error::{CommandError, ErrorKind};
use mesh_identity::{Credentials, Token, client};
use node_base::remedy::move_aside_command;
use store_disk::{DataDir, OpenError};

use super::attempt;
use crate::node::flags::Node;

/// How long servers that are down may delay the start.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the data directory of `node`, which is set up.
pub(super) async fn check(node: &Node, token: &Token) -> Result<(), CommandError> {
    let Some(credentials) = node.credentials_dir().load()? else {
        return Ok(());
    };
    let Credentials { profile, trust, .. } = &credentials;
    let (data_dir, mesh) = (node.data_dir(), trust.mesh_id);
    let servers = attempt::servers(node, token);
    let (problem, to_stay) = match client::renew_from(servers, &credentials, CHECK_TIMEOUT).await {
        Err(client::Error::Refused(_)) => (
            format!(
                "belongs to a node that the mesh {mesh} has removed; to join it again with an unused token"
            ),
            "to serve its last config",
        ),
        // The mesh may have rotated its CA while this node was off.
        Ok(renewal) if renewal.trust.has_had_root(token.root) => return Ok(()),
        _ if profile.recognises_token(trust, token.root) => return Ok(()),
        _ => {
            let names = Vec::from_iter(trust.servers.iter().map(|it| it.name.as_str()));
            let problem = format!(
                "belongs to the mesh {mesh} (servers: {}), and this token is from another mesh or \
                 very old; to join the token's mesh",
                names.join(", ")
            );
            (problem, "to stay in this one")
        }
    };
    let is_running = matches!(DataDir::open(&data_dir), Err(OpenError::InUse { .. }));
    let stop = if is_running {
        "stop the node that runs there, "
    } else {
        ""
    };
    let message = format!(
        "{} {problem}, {stop}move the directory aside with `{}` or choose another --data-dir, and \
         repeat this command; {to_stay}, repeat it without the token",
        data_dir.display(),
        move_aside_command(&data_dir),
    );
    Err(CommandError::new(ErrorKind::Refused, message))
}
