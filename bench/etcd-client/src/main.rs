//! Puts or linearizable gets in a closed loop, through the `etcd-client` crate. Keys, values and
//! connections are like those of `bench store`. Prints JSON, and fails at the first error.

use std::error::Error;
use std::fs;
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, KvClient, TlsOptions};
use tokio::task::JoinSet;

const USAGE: &str =
    "usage: etcd-client-load put|get HOST:PORT,... CONNECTIONS CLIENTS SECONDS [CA CERT KEY]";
const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 256;
/// A prime, so that a client visits all keys, and not in their order.
const KEY_STEP: usize = 7_919;

#[derive(Clone, Copy)]
enum Op {
    Put,
    Get,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [op, endpoints, connections, clients, seconds, tls_files @ ..] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let op = match op.as_str() {
        "put" => Op::Put,
        "get" => Op::Get,
        _ => return Err(USAGE.into()),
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
        channels.push(
            Client::connect([endpoint], options.clone())
                .await?
                .kv_client(),
        );
    }
    let (clients, started) = (clients.parse()?, Instant::now());
    let deadline = started + Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut tasks = JoinSet::new();
    for (index, kv) in channels.iter().cycle().take(clients).enumerate() {
        tasks.spawn(run_client(kv.clone(), op, index * KEYS / clients, deadline));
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
