//! Opened access as a row of an impact, which is the same from a server and offline.

use mesh_report::impact::AccessRow;
use proxy_config::access::Opening;

/// The row of `opening`.
pub fn row(opening: Opening) -> AccessRow {
    AccessRow {
        id: opening.id,
        subject: opening.subject,
        text: opening.text,
        resource: opening.resource.to_string(),
        namespace: opening.resource.name.namespace.to_string(),
        grant: opening.is_grant,
    }
}
