//! Switches a data directory that 0.4 created to edition v0.5, whose defaults the site relies on.

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_base::output::Output;
use control_api::v1::StatusResponse;
use model::Version;
use proxy_config::compiled::Edition;
use proxy_config::parse_documents;
use proxy_config::resource::Spec;

use super::ownership::{Stored, document, empty_change};
use crate::node::own_session;
use crate::node::standalone::ServeRecord;

/// The cluster version that edition v0.5 needs.
const VERSION: Version = Version { major: 0, minor: 5 };

/// Returns the edition that applies afterwards. One that the user has named is kept.
pub(super) async fn upgrade(
    session: &Session,
    record: &ServeRecord,
    output: &mut Output<'_>,
) -> Result<Edition, CommandError> {
    let stored = Stored::read(session).await?;
    let blank = parse_documents("", "kind: Defaults").map_err(|it| CommandError::invalid(&it))?;
    let current = blank.into_iter().find_map(|blank| {
        let found = stored.resources.get(&blank.key());
        found.cloned().unwrap_or(Some(blank))
    });
    let Some(mut defaults) = current else {
        return Ok(Edition::V0_4);
    };
    if let Spec::Defaults(spec) = &mut defaults.spec
        && let Some(named) = spec.edition.replace(Edition::V0_5)
    {
        return Ok(named);
    }
    if record.has_edition_v0_5 {
        return Ok(Edition::V0_5);
    }
    let status = own_session::retry(|| settled_status(session)).await;
    if !status.is_ok_and(|it| !it.downgrade && it.nodes.len() == 1) {
        return Ok(Edition::V0_4);
    }
    let mut change = empty_change();
    change.documents.push(document(&defaults));
    if let Err(error) = stored.submit(session, change).await {
        output.note(&format!("warning: keeping edition v0.4: {}", error.message));
        return Ok(Edition::V0_4);
    }
    output.note("switched to the defaults of edition v0.5");
    Ok(Edition::V0_5)
}

/// The cluster version rises shortly after a newer binary has started, except in a downgrade.
async fn settled_status(session: &Session) -> Result<StatusResponse, CommandError> {
    let status = session.status().await?;
    let has_risen = status
        .cluster_version
        .parse()
        .is_ok_and(|it: Version| it >= VERSION);
    let settled = (has_risen || status.downgrade).then_some(status);
    settled.ok_or_else(|| CommandError::failed("the cluster version has not risen"))
}
