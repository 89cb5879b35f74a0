//! Lease keep-alive load, modelled on etcd's client: each lease is renewed at a third of its TTL,
//! and due renewals are sent together twice a second.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tonic::transport::Channel;

use crate::stats::cpu_seconds;
use crate::store::connect;

/// Grants in flight per stream while the leases are created.
const GRANTS: usize = 4;

/// How often etcd's client (`client/v3/lease.go`) checks for leases that are due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = 100_000)]
    leases: usize,
    /// TTL of each lease, in seconds
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Keep-alive streams, each on its own connection
    #[arg(long, default_value_t = 48)]
    streams: usize,
    /// Spread keep-alives evenly instead of batching them, like clients with one lease each
    #[arg(long)]
    one_by_one: bool,
    /// How long the leases are kept alive, once all are granted
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Processes whose CPU time is measured
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    LocalSet::new().run_until(measure(arguments)).await
}

async fn measure(arguments: Arguments) -> anyhow::Result<Value> {
    let started = Instant::now();
    let mut granting = Vec::new();
    for index in 0..arguments.streams {
        let endpoint = &arguments.endpoints[index % arguments.endpoints.len()];
        let client = LeaseClient::new(connect(endpoint).await?);
        let leases = (index..arguments.leases).step_by(arguments.streams).count();
        let grants = grant(client.clone(), leases, arguments.ttl);
        granting.push((client, tokio::task::spawn_local(grants)));
    }
    let mut streams = Vec::new();
    for (client, leases) in granting {
        streams.push((client, leases.await.context("granting panicked")??));
    }
    let granted = started.elapsed().as_secs_f64();

    // Warm up first, so that keep-alives are spread over a third of the TTL.
    let period = Duration::from_secs(arguments.ttl.unsigned_abs()) / 3;
    let measured_from = Instant::now() + period.min(Duration::from_secs(5));
    let until = measured_from + Duration::from_secs_f64(arguments.seconds);
    let mut tasks = Vec::new();
    for (index, (client, leases)) in streams.into_iter().enumerate() {
        let check_interval = match arguments.one_by_one {
            true => period / u32::try_from(leases.len().max(1))?,
            false => CHECK_INTERVAL,
        };
        // Independent clients are not synchronized.
        let phase = check_interval.mul_f64(index as f64 / arguments.streams as f64);
        let keeping = keep_alive(client, leases, period, check_interval, until);
        tasks.push(tokio::task::spawn_local(async move {
            tokio::time::sleep(phase).await;
            keeping.await
        }));
    }
    tokio::time::sleep_until(measured_from.into()).await;
    let before = cpu_seconds(&arguments.pids)?;
    tokio::time::sleep_until(until.into()).await;
    let after = cpu_seconds(&arguments.pids)?;
    let mut responses = 0;
    for task in tasks {
        responses += task.await.context("a stream of keep-alives panicked")??;
    }
    let cores: Vec<f64> = after
        .iter()
        .zip(before)
        .map(|(after, before)| (after - before) / arguments.seconds)
        .collect();
    Ok(json!({ "granted_seconds": granted, "keep_alives": responses, "cores": cores }))
}

async fn grant(
    client: LeaseClient<Channel>,
    leases: usize,
    ttl: i64,
) -> anyhow::Result<Rc<Vec<i64>>> {
    let mut granting = tokio::task::JoinSet::new();
    let mut granted = Vec::with_capacity(leases);
    for index in 0..leases {
        let mut client = client.clone();
        granting.spawn_local(async move {
            let request = LeaseGrantRequest { ttl, id: 0 };
            client
                .lease_grant(request)
                .await
                .map(|it| it.into_inner().id)
        });
        if index + 1 >= GRANTS {
            granted.extend(granting.join_next().await.transpose()?.transpose()?);
        }
    }
    while let Some(result) = granting.join_next().await {
        granted.push(result??);
    }
    anyhow::ensure!(
        granted.len() == leases,
        "{} of {leases} granted",
        granted.len()
    );
    Ok(Rc::new(granted))
}

/// Renews each lease once per `period`, sending those that are due at every `check_interval`, and
/// checks each response.
async fn keep_alive(
    mut client: LeaseClient<Channel>,
    leases: Rc<Vec<i64>>,
    period: Duration,
    check_interval: Duration,
    until: Instant,
) -> anyhow::Result<u64> {
    let (requests, outgoing) = mpsc::channel(1024);
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    // etcd sends its response headers only with the first message.
    let first = leases.first().context("a stream without leases")?;
    requests.try_send(LeaseKeepAliveRequest { id: *first })?;
    let mut responses = client.lease_keep_alive(outgoing).await?.into_inner();
    let started = Instant::now();
    let mut ticks = tokio::time::interval(check_interval);
    let sending = async {
        let mut sent = 0;
        let mut ids = leases.iter().cycle();
        while Instant::now() < until {
            ticks.tick().await;
            let periods = started.elapsed().as_secs_f64() / period.as_secs_f64();
            // Each lease is due once per period.
            let due = (periods * leases.len() as f64) as usize;
            for id in ids.by_ref().take(due.saturating_sub(sent)) {
                requests.send(LeaseKeepAliveRequest { id: *id }).await?;
            }
            sent = due.max(sent);
        }
        drop(requests);
        anyhow::Ok(())
    };
    let receiving = async {
        let mut renewals = 0;
        while let Some(response) = responses.message().await? {
            anyhow::ensure!(response.ttl > 0, "lease {:x} is gone", response.id);
            renewals += 1;
        }
        anyhow::Ok(renewals)
    };
    let (sent, renewals) = tokio::join!(sending, receiving);
    sent?;
    renewals
}
