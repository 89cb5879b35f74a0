//! Watch latency, with puts at a fixed rate or one after another.
//!
//! Each put's value is its send time, from which the receiver computes the delay. Watchers share
//! streams, as they do in a real client.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use serde_json::{Value, json};
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::{
    PutRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_request,
};
use tokio::sync::{Notify, mpsc};
use tokio::task::LocalSet;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::stats::Durations;
use crate::store::connect;

/// How long events may take to arrive after the last put.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
    /// Watch streams, each on its own connection
    #[arg(long, default_value_t = 12)]
    streams: usize,
    /// Number of keys that watchers and puts are spread over
    #[arg(long, default_value_t = 10)]
    keys: usize,
    /// Total events per second across all watchers; without it, each put waits until all watchers
    /// have seen the previous one
    #[arg(long)]
    events_per_second: Option<usize>,
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

#[derive(Default)]
struct Received {
    durations: Durations,
    /// Watchers that the store has confirmed.
    created: usize,
    /// Notified after each response.
    notify: Rc<Notify>,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let local = LocalSet::new();
    local.run_until(measure(arguments)).await
}

async fn measure(arguments: Arguments) -> anyhow::Result<Value> {
    let started = Instant::now();
    let received = Rc::new(RefCell::new(Received::default()));
    let mut channels = Vec::new();
    let mut streams = Vec::new();
    for index in 0..arguments.streams {
        let endpoint = &arguments.endpoints[index % arguments.endpoints.len()];
        // The request timeout does not apply to an open stream.
        let channel = connect(endpoint).await?;
        let watchers = (index..arguments.watchers).step_by(arguments.streams);
        let keys = watchers.map(|watcher| key(watcher % arguments.keys));
        let (requests, responses) = open(&channel, keys.collect()).await?;
        let received = received.clone();
        streams.push(tokio::task::spawn_local(async move {
            let _open = requests;
            receive(responses, started, &received).await
        }));
        channels.push(channel);
    }
    until(|| received.borrow().created >= arguments.watchers)
        .await
        .context("not all watchers were confirmed")?;

    let puts = Writer {
        channels,
        keys: arguments.keys,
        started,
    };
    let per_put = arguments.watchers / arguments.keys;
    let mut put_latencies = Durations::default();
    let putting = Instant::now();
    match arguments.events_per_second {
        Some(events) => {
            let pace = events as f64 / per_put as f64;
            put_latencies = puts.at_pace(pace, arguments.seconds).await?;
            wait_for_events(&received, put_latencies.len() * per_put).await?;
        }
        None => {
            let mut sent = 0;
            while putting.elapsed().as_secs_f64() < arguments.seconds {
                put_latencies.add(puts.put(sent).await?);
                sent += 1;
                wait_for_events(&received, sent * per_put).await?;
            }
        }
    }
    let seconds = putting.elapsed().as_secs_f64();
    for stream in streams {
        stream.abort();
    }
    let durations = std::mem::take(&mut received.borrow_mut().durations);
    let events = durations.len();
    let mut results = durations.percentiles();
    results["events"] = json!(events);
    results["events_per_second"] = json!(events as f64 / seconds);
    // A lower bound for event latency: no event precedes the commit of its put.
    results["puts"] = put_latencies.percentiles();
    Ok(results)
}

/// Waits until the watchers have received `expected` events.
async fn wait_for_events(received: &RefCell<Received>, expected: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let more = received.borrow().notify.clone();
    while received.borrow().durations.len() < expected {
        let arrived = received.borrow().durations.len();
        let waiting = tokio::time::timeout_at(deadline.into(), more.notified());
        waiting
            .await
            .with_context(|| format!("{arrived} of {expected} events arrived"))?;
    }
    Ok(())
}

/// Sends timestamped puts.
struct Writer {
    channels: Vec<Channel>,
    keys: usize,
    started: Instant,
}

impl Writer {
    /// Sends one put, round-robin over the members, and returns its latency.
    fn put(
        &self,
        number: usize,
    ) -> impl Future<Output = Result<Duration, tonic::Status>> + 'static {
        let mut kv = KvClient::new(self.channels[number % self.channels.len()].clone());
        let now = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let request = PutRequest {
            key: key(number % self.keys),
            value: now.to_be_bytes().to_vec().into(),
            ..PutRequest::default()
        };
        async move {
            let started = Instant::now();
            kv.put(request).await?;
            Ok(started.elapsed())
        }
    }

    /// Sends puts at a fixed rate, however long each takes.
    async fn at_pace(&self, per_second: f64, seconds: f64) -> anyhow::Result<Durations> {
        let puts = (seconds * per_second).ceil() as usize;
        let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / per_second));
        let mut sent = Vec::new();
        for put in 0..puts {
            ticks.tick().await;
            sent.push(tokio::task::spawn_local(self.put(put)));
        }
        let mut latencies = Durations::default();
        for put in sent {
            latencies.add(put.await.context("a put task panicked")??);
        }
        Ok(latencies)
    }
}

async fn open(
    channel: &Channel,
    keys: Vec<Bytes>,
) -> anyhow::Result<(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>)> {
    let (requests, outgoing) = mpsc::channel(keys.len().max(1));
    for key in keys {
        let create = WatchCreateRequest {
            key,
            ..WatchCreateRequest::default()
        };
        requests.try_send(WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        })?;
    }
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let responses = WatchClient::new(channel.clone()).watch(outgoing).await?;
    Ok((requests, responses.into_inner()))
}

async fn receive(
    mut responses: Streaming<WatchResponse>,
    started: Instant,
    received: &RefCell<Received>,
) -> anyhow::Result<()> {
    while let Some(response) = responses.message().await? {
        let now = started.elapsed();
        let mut received = received.borrow_mut();
        received.created += usize::from(response.created);
        for event in response.events {
            let value = event.kv.unwrap_or_default().value;
            let sent = <[u8; 8]>::try_from(&*value).context("an event has an unexpected value")?;
            let sent = Duration::from_nanos(u64::from_be_bytes(sent));
            received.durations.add(now.saturating_sub(sent));
        }
        received.notify.notify_one();
    }
    anyhow::bail!("a stream ended")
}

async fn until(condition: impl Fn() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        anyhow::ensure!(Instant::now() < deadline, "timed out after {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

fn key(number: usize) -> Bytes {
    format!("watched/{number:02}").into()
}
