//! The clients that run throughout a sequence: a writer, the agent's traffic, watches and locks.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use store_api::etcdserverpb::PutRequest;
use store_client::Client;
use tokio::process::Child;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::http;

pub(super) const PROXY_PORT: u16 = 8080;
/// The prefix of the writer's keys, which the watches follow.
pub(super) const PREFIX: &str = "written/";
/// Many small writes would hide the effects of a few large ones.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

/// An acknowledged write.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) key: String,
    pub(super) revision: i64,
    pub(super) sent_at: Instant,
}

/// What the writer and the traffic have observed.
#[derive(Default)]
pub(super) struct Record {
    /// The writes that must exist.
    pub(super) writes: Vec<Write>,
    /// The highest revision that was ever acknowledged. A fencing token could have been as high.
    pub(super) revision_max: i64,
    /// The first revision that was acknowledged after an equal or higher one.
    pub(super) reused_revision: Option<i64>,
    pub(super) failed_requests: Vec<String>,
}

/// Writes a key, and returns the revision.
pub(super) async fn put(client: &Client, key: &str, value: Vec<u8>) -> anyhow::Result<i64> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    Ok(Box::pin(client.put(request))
        .await?
        .header
        .map_or(0, |header| header.revision))
}

/// Applies a config with which every proxy responds with `body`.
pub(super) async fn configure(client: &Client, body: &str) -> anyhow::Result<()> {
    let routes = json!([{ "respond": { "status": 200, "body": body } }]);
    for (kind, mut resource) in [
        (
            "Listener",
            json!({ "bind": format!(":{PROXY_PORT}"), "protocol": "http" }),
        ),
        ("VirtualHost", json!({ "domains": ["*"], "routes": routes })),
    ] {
        (resource["kind"], resource["name"]) = (kind.into(), "jepsen".into());
        let key = format!("/skein/config/default/{kind}/jepsen");
        put(client, &key, resource.to_string().into()).await?;
    }
    Ok(())
}

pub(super) async fn keep_writing(client: Client, record: Arc<Mutex<Record>>) {
    loop {
        let (key, sent_at) = (
            format!("{PREFIX}{:x}", rand::random::<u64>()),
            Instant::now(),
        );
        if let Ok(revision) = put(&client, &key, Vec::new()).await {
            let mut record = record.lock();
            if revision <= record.revision_max {
                record.reused_revision.get_or_insert(revision);
            }
            record.revision_max = record.revision_max.max(revision);
            record.writes.push(Write {
                key,
                revision,
                sent_at,
            });
        }
        sleep(WRITE_INTERVAL).await;
    }
}

/// The body of a successful response from a proxy.
pub(super) async fn request(proxy: SocketAddr) -> anyhow::Result<String> {
    let response = http::get(proxy, "/").await?;
    anyhow::ensure!(response.status == 200, "status {}", response.status);
    Ok(String::from_utf8(response.body)?)
}

pub(super) async fn keep_requesting(proxy: SocketAddr, record: Arc<Mutex<Record>>) {
    loop {
        if let Err(error) = request(proxy).await {
            record.lock().failed_requests.push(format!("{error:#}"));
        }
        sleep(REQUEST_INTERVAL).await;
    }
}

/// A long-running `skein` command, whose output and errors go to one file.
pub(super) struct Background {
    pub(super) name: String,
    pub(super) child: Child,
    output: PathBuf,
}

impl Background {
    pub(super) fn start(
        cluster: &Cluster,
        name: String,
        arguments: &[&str],
    ) -> anyhow::Result<Self> {
        let output = cluster.dir.join(format!("{name}.txt"));
        let file = File::options().create(true).append(true).open(&output)?;
        let mut command = cluster.cli().command(arguments);
        let child = command.stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self {
            name,
            child,
            output,
        })
    }

    pub(super) fn output(&self) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(&self.output)?)
    }

    /// Whether its last line reports that it cannot use the store.
    pub(super) fn reports_outage(&self) -> anyhow::Result<bool> {
        Ok(self.output()?.ends_with("; retrying\n"))
    }

    pub(super) fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }
}
