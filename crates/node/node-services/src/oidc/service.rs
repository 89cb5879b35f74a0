//! `skein.service.v1.OidcSessions`, on the records below `oidc/REALM/`:
//!
//! | key | holds |
//! |---|---|
//! | `ended/ID` | nothing; the session is refused until it expires |
//! | `head` | nothing; it is written with each of those, so that most polls read one key |
//! | `live/ID` | the session and its refresh token, encrypted by the filter |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use control_api::service::oidc_session_request::Action;
use control_api::service::oidc_sessions_server::OidcSessions;
use control_api::service::{OidcSessionRequest, OidcSessionResponse};
use model::INTERNAL_PREFIX;
use node_base::blocking;
use node_base::state::event_log::now_ms;
use node_trust::records::{self, Change, Records};
use proxy_config::filter::oidc::LIFETIME_MAX;
use proxy_filters::session_store::{SessionId, realm_name};
use store_mvcc::{Image, KeyRange, SharedKeyValue};
use store_raft::Store;
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

const PREFIX: &str = "oidc/";
const VALUE_BYTES_MAX: usize = 128 << 10;
/// No session is added beyond this total. Existing ones may grow to twice as much.
const STORED_BYTES_MAX: usize = 128 << 20;
/// What a record counts for in addition to its value.
const RECORD_BYTES: usize = 256;
const PAGE_IDS_MAX: usize = 50_000;
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
const SWEEP_BATCH: usize = 100;
const CLOCK_SKEW_SECONDS: u64 = 300;

/// Cheap to clone.
#[derive(Clone)]
pub struct SessionService {
    store: Store,
    records: Records,
    runtime: Handle,
    /// The total at the last sweep, plus what this server has added since.
    stored_bytes: Arc<AtomicUsize>,
}

impl OidcSessions for SessionService {
    async fn execute(
        &self,
        request: Request<OidcSessionRequest>,
    ) -> Result<Response<OidcSessionResponse>, Status> {
        self.handle(request.into_inner()).await.map(Response::new)
    }
}

impl SessionService {
    /// Call it on the control runtime.
    pub fn new(store: Store, records: Records) -> Self {
        Self {
            store,
            records,
            runtime: Handle::current(),
            stored_bytes: Arc::default(),
        }
    }

    /// Runs on the control runtime even if a proxy worker calls it.
    pub(super) async fn handle(
        &self,
        request: OidcSessionRequest,
    ) -> Result<OidcSessionResponse, Status> {
        let result = self.runtime.spawn(self.clone().run(request)).await;
        result.map_err(|_| Status::unavailable("skein: this server is stopping"))?
    }

    async fn run(self, request: OidcSessionRequest) -> Result<OidcSessionResponse, Status> {
        let realm = format!("{PREFIX}{}/", realm_name(&request.realm_token));
        let image = self.records.image().await?;
        if request.action() == Action::ListEnded {
            let mesh = self
                .store
                .mesh_id()
                .map(|it| it.to_string())
                .unwrap_or_default();
            return Ok(
                blocking::run(move || list_ended(&image, &realm, &mesh, &request.value)).await,
            );
        }
        let id = validate(&request)?;
        let (live, ended) = (format!("{realm}live/{id}"), format!("{realm}ended/{id}"));
        let current = read(&image, &live);
        match request.action() {
            Action::Swap if current.revision == request.revision => {
                self.reserve(&current, request.value.len())?;
                let change = Change::new()
                    .expect(&live, request.revision)
                    .expect(&ended, 0);
                self.records
                    .commit(change.put(&live, &request.value, None))
                    .await?;
                return Ok(read(&self.records.image().await?, &live));
            }
            Action::End if records::get(&image, &ended).is_none() => {
                self.reserve(&current, 0)?;
                let change = Change::new().delete(&live).put(&ended, &true, None);
                self.records
                    .commit(change.put(&format!("{realm}head"), &true, None))
                    .await?;
            }
            _ => {}
        }
        Ok(current)
    }

    /// Accounts for replacing `current` with a value of this length.
    fn reserve(&self, current: &OidcSessionResponse, bytes: usize) -> Result<(), Status> {
        let is_new = current.revision == 0;
        let growth = bytes.saturating_sub(current.value.len()) + usize::from(is_new) * RECORD_BYTES;
        let limit = STORED_BYTES_MAX * if is_new && bytes > 0 { 1 } else { 2 };
        if growth > 0 && self.stored_bytes.load(Ordering::Relaxed) + growth > limit {
            return Err(Status::resource_exhausted(format!(
                "skein: OIDC sessions fill {} MiB of the store; shorten `session_lifetime`",
                limit >> 20
            )));
        }
        self.stored_bytes.fetch_add(growth, Ordering::Relaxed);
        Ok(())
    }

    /// Measures the records, and deletes the expired ones while this server leads.
    pub(super) async fn sweep(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let image = self.records.local_image();
            let (bytes, expired) = blocking::run(move || survey(&image, now_ms() / 1000)).await;
            self.stored_bytes.store(bytes, Ordering::Relaxed);
            for keys in expired.chunks(SWEEP_BATCH) {
                let change = keys
                    .iter()
                    .fold(Change::new(), |change, key| change.delete(key));
                if !self.records.is_leader() || self.records.commit(change).await.is_err() {
                    break;
                }
            }
        }
    }
}

pub(super) fn format_id(id: SessionId) -> String {
    format!("{:032x}", id.0)
}

pub(super) fn parse_id(text: &str) -> Option<SessionId> {
    u128::from_str_radix(text, 16).ok().map(SessionId)
}

/// Returns the session's id as it is written in keys.
fn validate(request: &OidcSessionRequest) -> Result<String, Status> {
    let latest = now_ms() / 1000 + LIFETIME_MAX.as_secs() + CLOCK_SKEW_SECONDS;
    let is_valid =
        request.action() != Action::Unspecified && request.value.len() <= VALUE_BYTES_MAX;
    let id = parse_id(&request.id).filter(|id| is_valid && id.expires() <= latest);
    id.map(format_id).ok_or_else(|| {
        Status::invalid_argument(format!(
            "skein: the request needs an action, a session id and at most {VALUE_BYTES_MAX} bytes"
        ))
    })
}

fn read(image: &Image, key: &str) -> OidcSessionResponse {
    let record = records::get(image, key);
    OidcSessionResponse {
        revision: record.as_ref().map_or(0, |it| it.revision),
        value: record.and_then(|it| it.decode()).unwrap_or_default(),
        ended: Vec::new(),
    }
}

/// A cursor names its mesh, because a restore can repeat revisions.
fn list_ended(image: &Image, realm: &str, mesh: &str, cursor: &str) -> OidcSessionResponse {
    let since = cursor.split_once('@').filter(|(other, _)| *other == mesh);
    let since: i64 = since.and_then(|(_, it)| it.parse().ok()).unwrap_or(0);
    let mut found = Vec::new();
    if records::get(image, &format!("{realm}head")).is_none_or(|it| it.revision > since) {
        let range = KeyRange::prefix(format!("{INTERNAL_PREFIX}{realm}ended/"));
        let newer = image.live(&range).filter(|kv| kv.mod_revision > since);
        found.extend(newer.filter_map(|kv| Some((kv.mod_revision, id_of(key_of(kv))?))));
    }
    found.sort_unstable();
    found.truncate(PAGE_IDS_MAX);
    OidcSessionResponse {
        value: format!(
            "{mesh}@{}",
            found.last().map_or(since, |(revision, _)| *revision)
        ),
        revision: 0,
        ended: found.into_iter().map(|(_, id)| format_id(id)).collect(),
    }
}

/// The size of all records, and the keys of those that are no longer needed.
fn survey(image: &Image, now: u64) -> (usize, Vec<String>) {
    let range = KeyRange::prefix(format!("{INTERNAL_PREFIX}{PREFIX}"));
    let (mut bytes, mut expired, mut previous) = (0, Vec::new(), "");
    for kv in image.live(&range) {
        let key = key_of(kv);
        let is_expired = match key.strip_suffix("head") {
            // The realm's ended sessions sort just before it.
            Some(realm) => !previous.starts_with(realm),
            None => id_of(key).is_some_and(|id| id.expires() + CLOCK_SKEW_SECONDS < now),
        };
        if is_expired {
            expired.push(key.to_owned());
        } else {
            bytes += kv.value().len() + RECORD_BYTES;
            previous = key;
        }
    }
    (bytes, expired)
}

fn key_of(kv: &SharedKeyValue) -> &str {
    str::from_utf8(&kv.key()[INTERNAL_PREFIX.len()..]).unwrap_or_default()
}

fn id_of(key: &str) -> Option<SessionId> {
    parse_id(key.rsplit_once('/')?.1)
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal};

    use super::*;

    #[test]
    fn ended_sessions_are_listed_once_and_deleted_after_they_expire() {
        let mut machine = Machine::new();
        let ids = [9000, 1000].map(|expires| format_id(SessionId::new(expires)));
        let mut cursor = String::new();
        for id in &ids {
            let change = Change::new().put(&format!("oidc/a/ended/{id}"), &true, None);
            let command = change.put("oidc/a/head", &true, None).into_command();
            machine.apply(&Proposal::internal(command)).result.unwrap();
            let listed = list_ended(&machine.image(), "oidc/a/", "m", &cursor);
            assert_eq!(listed.ended, [id.as_str()]);
            cursor = listed.value;
        }
        let image = machine.image();
        assert!(list_ended(&image, "oidc/a/", "m", &cursor).ended.is_empty());
        assert!(list_ended(&image, "oidc/b/", "m", "").ended.is_empty());
        assert_eq!(
            list_ended(&image, "oidc/a/", "restored", &cursor).ended,
            ids
        );
        assert_eq!(
            [1000, 5000, 10_000].map(|now| survey(&image, now).1.len()),
            [0, 1, 3]
        );
    }
}
