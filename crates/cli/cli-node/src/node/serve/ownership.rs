//! Applies the site, and replaces or deletes only what an earlier `skein serve` wrote.
//!
//! An owner survives a user's edit, so each resource also carries a digest of its own content.

use std::collections::BTreeMap;

use cli_base::client::changes;
use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::change::RolloutState::{AwaitingConfirmation, Paused, Running};
use control_api::{change, v1};
use mesh_report::impact::Impact;
use model::CONFIG_PREFIX;
use proxy_config::migration::SERVE_OWNER as OWNER;
use proxy_config::{DEFAULT_NAMESPACE, Kind, Resource, parse_value};
use sha2::{Digest as _, Sha256};
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

use super::site::{Site, Variant};

const DIGEST_ANNOTATION: &str = "skein-serve-digest";

/// The resources of the default namespace, at one revision.
struct Stored {
    /// By key, with `None` for one that this version cannot read.
    resources: BTreeMap<String, Option<Resource>>,
    revision: i64,
}

impl Stored {
    async fn read(session: &Session) -> Result<Self, CommandError> {
        let prefix = format!("{CONFIG_PREFIX}{DEFAULT_NAMESPACE}/");
        let range = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            ..RangeRequest::default()
        };
        let read = session.store().range(range).await?;
        let resources = read.kvs.iter().map(|kv| {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            let resource = parse_value(&key, &kv.value).ok();
            (key, resource)
        });
        Ok(Self {
            resources: resources.collect(),
            revision: read.header.map_or(0, |it| it.revision),
        })
    }

    /// Commits `change`, and returns the config revision that has it.
    async fn submit(
        &self,
        session: &Session,
        change: change::ApplyRequest,
        accepts_impact: bool,
    ) -> Result<u64, CommandError> {
        if change.documents.is_empty() && change.deletes.is_empty() {
            return Ok(session.status().await?.config_revision);
        }
        // A change to all nodes at once would undo the staged one.
        let newest = change::StatusRequest {
            version: 0,
            limit: 1,
        };
        let rollouts = changes::rollouts(session, newest).await?.rollouts;
        if rollouts
            .iter()
            .any(|it| matches!(it.state(), Running | Paused | AwaitingConfirmation))
        {
            return Err(CommandError::new(
                ErrorKind::Refused,
                "a roll-out is in progress, so nothing was changed; run `skein node` until it \
                 has finished, and see `skein rollout status`",
            ));
        }
        let request = change::SubmitRequest {
            change: Some(change),
            // The command line states what its own site is now, whatever that served before.
            accept_impact: accepts_impact || !self.has_added_site(),
            // An edit since the read refuses the whole change.
            if_revision: Some(self.revision),
        };
        let response = changes::submit(session, &request, &[]).await?;
        let result = response.change.and_then(|it| it.result);
        if let Some(result) = result.filter(|_| !response.refused) {
            return Ok(result.config_revision);
        }
        let impact: Impact = serde_json::from_slice(&response.impact).unwrap_or_default();
        let lost = impact.access.iter().filter(|it| !it.grant);
        let lost = Vec::from_iter(lost.map(|it| format!("{} {}", it.subject, it.text)));
        Err(CommandError::new(
            ErrorKind::Impact,
            format!(
                "nothing was changed, because these arguments would open the sites that you have \
                 added ({}); use the earlier arguments, or add --accept-impact",
                lost.join(", and ")
            ),
        ))
    }

    fn has_added_site(&self) -> bool {
        let mut resources = self.resources.values().flatten();
        resources.any(|it| it.kind() == Kind::VirtualHost && it.owner() != Some(OWNER))
    }
}

/// Commits the site as one change, and returns the config revision that has it.
pub(super) async fn apply(
    session: &Session,
    site: &Site,
    accepts_impact: bool,
    output: &mut Output<'_>,
) -> Result<u64, CommandError> {
    let stored = Stored::read(session).await?;
    let change = plan(site, stored.resources.clone(), output)?;
    stored.submit(session, change, accepts_impact).await
}

fn empty_change() -> change::ApplyRequest {
    change::ApplyRequest {
        options: Some(change::ChangeOptions {
            message: "skein serve".to_owned(),
            ..change::ChangeOptions::default()
        }),
        // There is only one node, and it serves nothing until this change is committed.
        staging: change::Staging::AllNow.into(),
        ..change::ApplyRequest::default()
    }
}

fn document(resource: &Resource) -> v1::Document {
    v1::Document {
        source: String::new(),
        json: resource.canonical_json().into(),
    }
}

fn plan(
    site: &Site,
    mut stored: BTreeMap<String, Option<Resource>>,
    output: &mut Output<'_>,
) -> Result<change::ApplyRequest, CommandError> {
    let mut request = empty_change();
    // What any run with these arguments has written.
    let originals = [
        site.resources(Variant::Latest)?,
        site.resources(Variant::V0_6)?,
        site.resources(Variant::V0_4)?,
    ]
    .concat();
    let is_edit = |old: &Resource| originals.iter().any(|it| is_edit_of(old, it));
    let is_original = |old: &Resource| originals.iter().any(|it| it.spec == old.spec);
    for resource in &site.resources(Variant::Latest)? {
        match stored.remove(&resource.key()) {
            // A user who has changed `nodes` has decided where the site is served.
            Some(Some(old))
                if old.spec == resource.spec
                    && (old.nodes() == resource.nodes() || !is_unedited(&old)) =>
            {
                continue;
            }
            Some(Some(old)) if old.kind() == Kind::Listener && is_original(&old) => {}
            // An edited Listener could be open to more clients than --listen states.
            Some(Some(old)) if old.kind() != Kind::Listener && is_edit(&old) => {
                output.note(&format!("warning: keeping {}, which was edited", old.id()));
                continue;
            }
            Some(old) if !old.as_ref().is_some_and(is_unedited) => {
                return Err(CommandError::new(
                    ErrorKind::Refused,
                    format!(
                        "{} was edited outside `skein serve`, so nothing was changed; run the \
                         stored config with `skein node`, or use another --data-dir",
                        resource.id()
                    ),
                ));
            }
            _ => {}
        }
        request.documents.push(document(&stamped(resource)));
    }
    for old in stored.into_values().flatten() {
        if is_unedited(&old) {
            request.deletes.push(v1::ResourceRef {
                kind: old.kind().to_string(),
                namespace: old.metadata.namespace.to_string(),
                name: old.metadata.name.to_string(),
            });
        } else if old.owner() == Some(OWNER) {
            output.note(&format!("warning: keeping {}, which was edited", old.id()));
        }
    }
    Ok(request)
}

/// The resource with the owner and the digest.
fn stamped(resource: &Resource) -> Resource {
    let owner = OWNER.parse().expect("the owner is a valid name");
    let mut resource = resource.clone().with_owner(Some(owner));
    resource.metadata.annotations.remove(DIGEST_ANNOTATION);
    let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(resource.canonical_json()));
    let annotations = &mut resource.metadata.annotations;
    annotations.insert(DIGEST_ANNOTATION.to_owned(), digest);
    resource
}

/// Whether `stored` was `wanted` before a user edited it, or is a user's copy of it.
fn is_edit_of(stored: &Resource, wanted: &Resource) -> bool {
    let digest = |it: &Resource| it.metadata.annotations.get(DIGEST_ANNOTATION).cloned();
    !is_unedited(stored)
        && (digest(stored) == digest(&stamped(wanted)) || stored.spec == wanted.spec)
}

fn is_unedited(resource: &Resource) -> bool {
    stamped(resource) == *resource
}
