//! Watch fan-out: many watchers of one prefix, each on its own stream, and one writer that puts as
//! fast as it can. A run fails unless every watcher receives every put.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::task::{JoinSet, LocalSet};
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::stats::Durations;
use crate::store::connect;

const PREFIX: &str = "fan-out/";
const PREFIX_END: &str = "fan-out0";
/// The key of the put that ends the run.
const LAST_KEY: &str = "fan-out/last";
const VALUE_BYTES: usize = 64;
/// How long events may take to arrive after the last put.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// h2 closes a connection whose unread short frames cost more than half of its window.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT; the writer uses the first
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
    /// Connections that the watchers' streams share
    #[arg(long, default_value = "8")]
    connections: std::num::NonZeroUsize,
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    LocalSet::new().run_until(measure(arguments)).await
}

async fn measure(arguments: Arguments) -> anyhow::Result<Value> {
    let mut channels = Vec::new();
    let endpoints = arguments.endpoints.iter().cycle();
    for address in endpoints.take(arguments.connections.get()) {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let endpoint = endpoint.initial_connection_window_size(CONNECTION_WINDOW);
        let channel = endpoint.connect().await;
        channels.push(channel.with_context(|| format!("cannot reach {address}"))?);
    }
    let responses = Rc::new(Cell::new(0));
    let mut watchers = JoinSet::new();
    for channel in channels.iter().cycle().take(arguments.watchers) {
        watchers.spawn_local(count_events(open(channel).await?, Rc::clone(&responses)));
    }

    let mut writer = KvClient::new(connect(&arguments.endpoints[0]).await?);
    let (started, mut puts) = (Instant::now(), Durations::default());
    while started.elapsed().as_secs_f64() < arguments.seconds {
        let sent = Instant::now();
        writer
            .put(put(format!("{PREFIX}{}", puts.len() % 100)))
            .await?;
        puts.add(sent.elapsed());
    }
    writer.put(put(LAST_KEY.to_owned())).await?;
    let expected = puts.len() + 1;
    let counts = tokio::time::timeout(DRAIN_TIMEOUT, watchers.join_all()).await;
    let seconds = started.elapsed().as_secs_f64();
    for count in counts.context("not all events arrived")? {
        let count = count?;
        anyhow::ensure!(count == expected, "{count} events for {expected} puts");
    }
    let events = expected * arguments.watchers;
    Ok(json!({
        "events": events,
        "events_per_second": events as f64 / seconds,
        "events_per_response": events as f64 / responses.get() as f64,
        "puts": puts.percentiles(),
    }))
}

fn put(key: String) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; VALUE_BYTES].into(),
        ..PutRequest::default()
    }
}

/// A stream whose watcher the store has confirmed.
async fn open(channel: &Channel) -> anyhow::Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let stream = WatchClient::new(channel.clone()).watch(requests).await?;
    let mut stream = stream.into_inner();
    let first = stream.message().await?.context("a stream ended at once")?;
    anyhow::ensure!(first.created && !first.canceled, "refused: {first:?}");
    Ok(stream)
}

/// Counts events up to and including that of [`LAST_KEY`].
async fn count_events(
    mut stream: Streaming<WatchResponse>,
    responses: Rc<Cell<usize>>,
) -> anyhow::Result<usize> {
    let mut count = 0;
    loop {
        let response = stream.message().await?.context("a stream ended")?;
        responses.set(responses.get() + 1);
        count += response.events.len();
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        if last.is_some_and(|kv| kv.key == LAST_KEY) {
            return Ok(count);
        }
    }
}
