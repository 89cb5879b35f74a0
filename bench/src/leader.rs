//! Waits until a store is ready, and finds its leader.

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{PutRequest, StatusRequest};
use tonic::transport::Channel;

use crate::store::connect;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses of all members, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// How long to wait
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
}

/// Reports the leader's index among the endpoints, once a put through each of them has succeeded.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let deadline = Instant::now() + Duration::from_secs_f64(arguments.seconds);
    loop {
        match find(&arguments.endpoints).await {
            Ok(index) => return Ok(json!({ "leader": index })),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context("the store did not become ready in time"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn find(endpoints: &[String]) -> anyhow::Result<usize> {
    let mut leader = None;
    for (index, endpoint) in endpoints.iter().enumerate() {
        let channel = connect(endpoint).await?;
        put(&channel).await?;
        let status = MaintenanceClient::new(channel)
            .status(StatusRequest::default())
            .await?
            .into_inner();
        let header = status.header.context("a status has a header")?;
        if header.member_id == status.leader {
            leader = Some(index);
        }
    }
    leader.context("no member reports itself as the leader")
}

/// Sends one put, to check that the store accepts writes.
pub(crate) async fn put(channel: &Channel) -> Result<(), tonic::Status> {
    let request = PutRequest {
        key: "bench-ready".into(),
        value: "yes".into(),
        ..PutRequest::default()
    };
    KvClient::new(channel.clone()).put(request).await.map(drop)
}
