//! Many leases that are kept alive as etcd's own client does it: each at a third of its time, and
//! those that are due together, twice a second.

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

/// Grants in flight per stream while the leases are made.
const GRANTS: usize = 4;

/// How often etcd's client (`client/v3/lease.go`) looks for leases that are due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = 100_000)]
    leases: usize,
    /// Time of each lease, in seconds
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Streams of keep-alives, each with a connection of its own
    #[arg(long, default_value_t = 48)]
    streams: usize,
    /// Keep-alives go out one by one, evenly spread, as from clients with a lease each
    #[arg(long)]
    one_by_one: bool,
    /// How long the leases are kept alive, once all are granted
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Processes whose time is counted meanwhile
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    LocalSet::new().run_until(measure(arguments)).await
}

async fn measure(arguments: Arguments) -> anyhow::Result<Value> {
    let started = Instant::now();
    let mut granting = Vec::new();
    for at in 0..arguments.streams {
        let endpoint = &arguments.endpoints[at % arguments.endpoints.len()];
        let client = LeaseClient::new(connect(endpoint).await?);
        let leases = (at..arguments.leases).step_by(arguments.streams).count();
        let grants = grant(client.clone(), leases, arguments.ttl);
        granting.push((client, tokio::task::spawn_local(grants)));
    }
    let mut streams = Vec::new();
    for (client, leases) in granting {
        streams.push((client, leases.await.context("granting panicked")??));
    }
    let granted = started.elapsed().as_secs_f64();

    // One round before it is measured, so that all keep-alives are spread over a third of a lease.
    let period = Duration::from_secs(arguments.ttl.unsigned_abs()) / 3;
    let measured_from = Instant::now() + period.min(Duration::from_secs(5));
    let until = measured_from + Duration::from_secs_f64(arguments.seconds);
    let mut tasks = Vec::new();
    for (at, (client, leases)) in streams.into_iter().enumerate() {
        let check_interval = match arguments.one_by_one {
            true => period / u32::try_from(leases.len().max(1))?,
            false => CHECK_INTERVAL,
        };
        // Clients know nothing of each other: theirs are not the same moments.
        let phase = check_interval.mul_f64(at as f64 / arguments.streams as f64);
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
    for at in 0..leases {
        let mut client = client.clone();
        granting.spawn_local(async move {
            let request = LeaseGrantRequest { ttl, id: 0 };
            client
                .lease_grant(request)
                .await
                .map(|it| it.into_inner().id)
        });
        if at + 1 >= GRANTS {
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

/// Sends each lease's keep-alive once a period, those that are due at each `look`, and checks each
/// answer.
async fn keep_alive(
    mut client: LeaseClient<Channel>,
    leases: Rc<Vec<i64>>,
    period: Duration,
    check_interval: Duration,
    until: Instant,
) -> anyhow::Result<u64> {
    let (requests, outgoing) = mpsc::channel(1024);
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    // The head of etcd's answer comes with the first of its messages.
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
            // What is due by now: each lease once a period.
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
        let mut answers = 0;
        while let Some(response) = responses.message().await? {
            anyhow::ensure!(response.ttl > 0, "lease {:x} is gone", response.id);
            answers += 1;
        }
        anyhow::Ok(answers)
    };
    let (sent, answers) = tokio::join!(sending, receiving);
    sent?;
    answers
}
