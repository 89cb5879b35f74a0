//! Store loads through the `etcd-client` crate. Prints JSON, and fails at the first error.
//!
//! `put` and `get` are closed loops like those of `bench store`. `watch` has one writer, and a
//! stream for each client. `fill` puts new keys, and `list` reads them in pages; both ignore SECONDS.

use std::error::Error;
use std::fs;
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, ConnectOptions, GetOptions, Identity, KvClient, TlsOptions,
};
use tokio::task::JoinSet;

const USAGE: &str = "usage: etcd-client-load put|get|watch|fill|list HOST:PORT,... \
    CONNECTIONS CLIENTS SECONDS [CA CERT KEY]";
const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 256;
/// A prime, so that a client visits all keys, and not in their order.
const KEY_STEP: usize = 7_919;
const FILL_KEYS: usize = 300_000;
const FILL_VALUE_BYTES: usize = 640;
const PAGE_KEYS: i64 = 500;

type Fallible<T> = Result<T, Box<dyn Error>>;

#[derive(Clone, Copy)]
enum Op {
    Put,
    Get,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [op, endpoints, connections, clients, seconds, tls_files @ ..] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let options = match tls_files {
        [] => None,
        [ca, certificate, key] => {
            let tls = TlsOptions::new()
                .ca_certificate(Certificate::from_pem(fs::read(ca)?))
                .identity(Identity::from_pem(fs::read(certificate)?, fs::read(key)?));
            Some(ConnectOptions::new().with_tls(tls))
        }
        _ => return Err(USAGE.into()),
    };
    let mut channels = Vec::new();
    for endpoint in endpoints.split(',').cycle().take(connections.parse()?) {
        channels.push(Client::connect([endpoint], options.clone()).await?);
    }
    let (clients, duration) = (
        clients.parse()?,
        Duration::try_from_secs_f64(seconds.parse()?)?,
    );
    match op.as_str() {
        "put" => closed_loop(&channels, clients, Op::Put, duration).await,
        "get" => closed_loop(&channels, clients, Op::Get, duration).await,
        "watch" => watch(&channels, clients, duration).await,
        "fill" => fill(&channels, clients).await,
        "list" => list(channels[0].kv_client()).await,
        _ => Err(USAGE.into()),
    }
}

/// Counts events. A put of an empty value ends the run.
async fn watch(channels: &[Client], streams: usize, duration: Duration) -> Fallible<()> {
    let mut tasks = JoinSet::new();
    for client in channels.iter().cycle().take(streams) {
        let mut stream = client.watch_client().watch("watched", None).await?;
        stream.message().await?.ok_or("a watch was not created")?;
        tasks.spawn(async move {
            let mut events = 0;
            while let Some(response) = stream.message().await? {
                events += response.events().len();
                let last = response.events().last().and_then(|event| event.kv());
                if last.is_some_and(|kv| kv.value().is_empty()) {
                    break;
                }
            }
            Ok::<usize, etcd_client::Error>(events)
        });
    }
    let (mut kv, started, mut puts) = (channels[0].kv_client(), Instant::now(), 1);
    while started.elapsed() < duration {
        kv.put("watched", [b'v'; 64], None).await?;
        puts += 1;
    }
    kv.put("watched", "", None).await?;
    while let Some(events) = tasks.join_next().await {
        if events?? != puts {
            return Err("a watcher did not receive each put once".into());
        }
    }
    report(puts * streams, started);
    Ok(())
}

async fn fill(channels: &[Client], clients: usize) -> Fallible<()> {
    let (mut tasks, started) = (JoinSet::new(), Instant::now());
    for (index, client) in channels.iter().cycle().take(clients).enumerate() {
        let mut kv = client.kv_client();
        tasks.spawn(async move {
            for number in (index..FILL_KEYS).step_by(clients) {
                kv.put(format!("fill/{number:08}"), [b'v'; FILL_VALUE_BYTES], None)
                    .await?;
            }
            Ok::<(), etcd_client::Error>(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    report(FILL_KEYS, started);
    Ok(())
}

/// Reads at a past revision, as a client does whose list is overtaken by a write.
async fn list(mut kv: KvClient) -> Fallible<()> {
    let written = kv.put("listed", "", None).await?;
    let revision = written.header().ok_or("a put has no header")?.revision() - 1;
    let options = GetOptions::new()
        .with_range("fill0")
        .with_limit(PAGE_KEYS)
        .with_revision(revision);
    let (mut from, mut keys, started) = (b"fill/".to_vec(), 0, Instant::now());
    while keys < FILL_KEYS {
        let page = kv.get(from, Some(options.clone())).await?;
        keys += page.kvs().len();
        from = page.kvs().last().ok_or("keys are missing")?.key().to_vec();
        from.push(0);
    }
    report(keys, started);
    Ok(())
}

fn report(ops: usize, started: Instant) {
    let per_second = ops as f64 / started.elapsed().as_secs_f64();
    println!(r#"{{"ops": {ops}, "per_second": {per_second}}}"#);
}

async fn closed_loop(
    channels: &[Client],
    clients: usize,
    op: Op,
    duration: Duration,
) -> Fallible<()> {
    let (mut tasks, started) = (JoinSet::new(), Instant::now());
    for (index, client) in channels.iter().cycle().take(clients).enumerate() {
        let first = index * KEYS / clients;
        tasks.spawn(run_client(
            client.kv_client(),
            op,
            first,
            started + duration,
        ));
    }
    let mut latencies = Vec::new();
    while let Some(result) = tasks.join_next().await {
        latencies.extend(result??);
    }
    latencies.sort_unstable();
    let ops = latencies.len();
    let median = latencies.get(ops / 2).ok_or("no request was sent")?;
    let p50_ms = median.as_secs_f64() * 1e3;
    let per_second = ops as f64 / started.elapsed().as_secs_f64();
    println!(r#"{{"ops": {ops}, "per_second": {per_second}, "p50_ms": {p50_ms}}}"#);
    Ok(())
}

/// Returns the latency of each request.
async fn run_client(
    mut kv: KvClient,
    op: Op,
    mut number: usize,
    deadline: Instant,
) -> Result<Vec<Duration>, etcd_client::Error> {
    let mut latencies = Vec::new();
    while Instant::now() < deadline {
        number = (number + KEY_STEP) % KEYS;
        let (key, started) = (format!("bench/{number:08}"), Instant::now());
        match op {
            Op::Put => drop(kv.put(key, [b'v'; VALUE_BYTES], None).await?),
            Op::Get => drop(kv.get(key, None).await?),
        }
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}
