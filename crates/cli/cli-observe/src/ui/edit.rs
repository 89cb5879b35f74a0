//! The writes of `skein ui --edit`.
//!
//! A preview's writes stay in this process, and the browser confirms them by id. So a commit writes
//! exactly what was previewed, and only if those keys have not changed since.

use std::cell::RefCell;
use std::collections::VecDeque;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cli_base::client::keys::{Prediction, predict};
use cli_base::output::escape;
use serde::Deserialize;
use serde_json::{Value, json};
use store_api::etcdserverpb::RangeRequest;
use store_api::keyspb::content::State;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{CommitRequest, Content, PlanRestoreRequest, Selection, Write};
use store_api::mvccpb::KeyValue;
use store_client::{Client, ClientError};

use super::access;
use super::calls::{self, invalid};
use super::display::{Differ, check_writable, editable_text, has_outer_space, label};
use super::listing::NAME_BYTES_MAX;

/// Older previews can no longer be committed.
const PREVIEWS_MAX: usize = 8;
/// A preview shows this many keys, and counts the rest.
const SHOWN_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Action {
    /// Previews a new value. `mod_revision` is that of the value that the user started from.
    Edit {
        key_base64: String,
        mod_revision: i64,
        text: String,
    },
    /// Previews a key that does not exist yet.
    Create {
        key: String,
        text: String,
    },
    /// Previews a deletion. `mod_revision` is that of the key that the user was shown.
    Delete {
        key_base64: String,
        mod_revision: i64,
    },
    /// Previews a restore.
    Restore {
        key_base64: String,
        prefix: bool,
        revision: i64,
    },
    Commit {
        id: String,
    },
}

/// The previews that can be committed, with their ids, oldest first.
#[derive(Default)]
pub(super) struct Editor(RefCell<VecDeque<(String, CommitRequest)>>);

impl Editor {
    /// Runs the action in a request's body, and returns the response's JSON.
    pub(super) async fn run(&self, store: &Client, body: &[u8]) -> Result<Bytes, ClientError> {
        let action: Action = serde_json::from_slice(body)
            .map_err(|error| invalid(format!("invalid request: {error}")))?;
        let mut plan = match action {
            Action::Edit {
                key_base64,
                mod_revision,
                text,
            } => plan_edit(store, decode(&key_base64)?, mod_revision, text).await?,
            Action::Create { key, text } => plan_create(store, key, text).await?,
            Action::Delete {
                key_base64,
                mod_revision,
            } => plan_delete(store, decode(&key_base64)?, mod_revision).await?,
            Action::Restore {
                key_base64,
                prefix,
                revision,
            } => {
                let key = decode(&key_base64)?;
                plan_restore(store, Selection { key, prefix }, revision).await?
            }
            Action::Commit { id } => {
                let request = self.take(&id)?;
                let writing = store.write_once(|channel| {
                    let request = request.clone();
                    async move { KeysClient::new(channel).commit(request).await }
                });
                let revision = Box::pin(writing).await?.into_inner().revision;
                return Ok(json!({ "revision": revision }).to_string().into());
            }
        };
        if !access::may_write(store, plan.commit.writes.iter().map(|it| &it.key)).await {
            return Err(invalid(
                "your login may not write every key that this changes; use a login that may",
            ));
        }
        let prediction = predict(store, &plan.commit).await;
        match prediction.unwrap_or_else(Prediction::unknown) {
            Prediction::Accepted => {}
            Prediction::Refused(error) => return Err(invalid(error.message)),
            Prediction::Unchecked(warning) => {
                let earlier = plan.warning.map(|it| it + " ").unwrap_or_default();
                plan.warning = Some(format!("{earlier}Note that {warning}."));
            }
        }
        Ok(self.preview(plan).to_string().into())
    }

    fn preview(&self, plan: Plan) -> Value {
        let id = format!("{:032x}", rand::random::<u128>());
        let (writes, differ) = (&plan.commit.writes, Differ::start());
        let changes = (writes.iter().zip(&plan.current).take(SHOWN_MAX)).map(|(write, current)| {
            differ.change(&write.key, current, &content(write.value.clone()))
        });
        let preview = json!({
            "id": id,
            "writes": writes.len(),
            "deletes": writes.iter().filter(|write| write.value.is_none()).count(),
            "changes": Value::from_iter(changes),
            "warning": plan.warning,
            "overwrites": plan.overwrites,
        });
        let mut previews = self.0.borrow_mut();
        if previews.len() >= PREVIEWS_MAX {
            previews.pop_front();
        }
        previews.push_back((id, plan.commit));
        preview
    }

    fn take(&self, id: &str) -> Result<CommitRequest, ClientError> {
        let mut previews = self.0.borrow_mut();
        let index = previews.iter().position(|(known, _)| known == id);
        let (_, request) = index
            .and_then(|index| previews.remove(index))
            .ok_or_else(|| invalid("this preview was used or has expired; preview again"))?;
        Ok(request)
    }
}

struct Plan {
    commit: CommitRequest,
    /// For each write, what the key holds now.
    current: Vec<Content>,
    warning: Option<String>,
    /// Whether it replaces a change that the user had not seen.
    overwrites: bool,
}

impl Plan {
    fn single(write: Write, current: Option<Bytes>) -> Self {
        let mut commit = CommitRequest::default();
        commit.writes.push(write);
        Self {
            commit,
            current: vec![content(current)],
            warning: None,
            overwrites: false,
        }
    }
}

async fn read(store: &Client, key: Bytes) -> Result<Option<KeyValue>, ClientError> {
    let request = RangeRequest {
        key,
        ..Default::default()
    };
    Ok(Box::pin(store.range(request)).await?.kvs.pop())
}

async fn plan_create(store: &Client, key: String, text: String) -> Result<Plan, ClientError> {
    if key.is_empty() || key.ends_with('/') {
        return Err(invalid("the key needs a name that does not end with `/`"));
    }
    if key.len() > NAME_BYTES_MAX {
        return Err(invalid(
            "the name is too long to open here; use `skein put`",
        ));
    }
    let warning = key.split('/').any(has_outer_space).then(|| {
        let name = label(key.as_bytes());
        format!("A part of the name starts or ends with white space: `{name}`.")
    });
    let kv = KeyValue {
        key: key.into(),
        ..Default::default()
    };
    check_writable(&kv).map_err(invalid)?;
    if read(store, kv.key.clone()).await?.is_some() {
        return Err(invalid(
            "this key already exists; choose another name, or open it and edit it",
        ));
    }
    let write = Write {
        key: kv.key,
        value: Some(text.into()),
        // The commit fails if the key exists by then.
        mod_revision: 0,
    };
    Ok(Plan {
        warning,
        ..Plan::single(write, None)
    })
}

async fn plan_delete(store: &Client, key: Bytes, mod_revision: i64) -> Result<Plan, ClientError> {
    let kv = read(store, key).await?;
    let kv = kv.ok_or_else(|| invalid("the key has already been deleted"))?;
    check_writable(&kv).map_err(invalid)?;
    if kv.mod_revision != mod_revision {
        return Err(invalid(format!(
            "the key was changed at revision {}, after you opened it; cancel to see its new value",
            kv.mod_revision
        )));
    }
    let write = Write {
        key: kv.key,
        value: None,
        mod_revision,
    };
    Ok(Plan::single(write, Some(kv.value)))
}

async fn plan_edit(
    store: &Client,
    key: Bytes,
    mod_revision: i64,
    mut text: String,
) -> Result<Plan, ClientError> {
    let kv = read(store, key).await?;
    let kv = kv.ok_or_else(|| invalid("the key has been deleted; restore it from its history"))?;
    editable_text(&kv).map_err(invalid)?;
    // An editable value has one kind of line ending, which the browser has turned into LF.
    if kv.value.contains(&b'\r') {
        text = text.replace("\r\n", "\n").replace('\n', "\r\n");
    }
    let overwrites = kv.mod_revision != mod_revision;
    let warning = overwrites.then(|| {
        format!(
            "The key was changed at revision {}, after you opened it. Your text replaces that change.",
            kv.mod_revision
        )
    });
    let mut commit = CommitRequest::default();
    if kv.value != text {
        commit.writes.push(Write {
            key: kv.key,
            value: Some(text.into()),
            mod_revision: kv.mod_revision,
        });
    }
    Ok(Plan {
        commit,
        current: vec![content(Some(kv.value))],
        warning,
        overwrites,
    })
}

async fn plan_restore(
    store: &Client,
    selection: Selection,
    revision: i64,
) -> Result<Plan, ClientError> {
    let request = PlanRestoreRequest {
        selection: Some(selection),
        target: Some(Target::Revision(revision)),
    };
    let plan = calls::read(store, request, |mut keys, request| async move {
        keys.plan_restore(request).await
    })
    .await?;
    let warning = plan.leased.first().map(|key| {
        let (count, key) = (plan.leased.len(), escape::line(key));
        format!("Keys that now have a lease are not restored: {count}, starting with `{key}`.")
    });
    Ok(Plan {
        commit: plan.commit.unwrap_or_default(),
        current: plan.current,
        warning,
        overwrites: false,
    })
}

fn content(value: Option<Bytes>) -> Content {
    let state = value.as_ref().map_or(State::Absent, |_| State::Value);
    Content {
        state: state.into(),
        value: value.unwrap_or_default(),
    }
}

fn decode(key: &str) -> Result<Bytes, ClientError> {
    (STANDARD.decode(key).map(Bytes::from))
        .map_err(|error| invalid(format!("`key_base64` is not base64: {error}")))
}
