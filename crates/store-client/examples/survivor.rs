//! Holds a watch, a followed prefix, a lease and a lock, and keeps writing, without handling
//! failovers itself. Each argument names a worker with a client of its own.
//!
//! The system check `client-survival` runs it, and that check's README describes the output.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use store_client::etcdserverpb::{PutRequest, WatchCreateRequest};
use store_client::{Client, LoginOptions};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(10);
/// Long enough that a busy machine fails no write.
const DEADLINE: Duration = Duration::from_secs(30);

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    futures_util::future::try_join_all(std::env::args().skip(1).map(work)).await?;
    Ok(())
}

async fn work(worker: String) -> Outcome {
    let client = Box::pin(connect()).await?;
    tokio::join!(
        write(&client, &worker),
        report(watch(&client, &worker)),
        report(follow(&client, &worker)),
        repeat(|| hold_lease(&client, &worker)),
        repeat(|| hold_lock(&client, &worker)),
    );
    Ok(())
}

async fn connect() -> Outcome<Client> {
    if std::env::var_os("ETCDCTL_ENDPOINTS").is_some() {
        return Ok(Client::from_env()?.follow_members());
    }
    let mut options = LoginOptions::default();
    options.deadline = DEADLINE;
    Ok(Client::from_login_with(options).await?)
}

async fn report(job: impl Future<Output = Outcome>) {
    if let Err(error) = Box::pin(job).await {
        eprintln!("{error}");
    }
}

async fn repeat<F: Future<Output = Outcome>>(job: impl Fn() -> F) {
    loop {
        Box::pin(report(job())).await;
        sleep(Duration::from_secs(1)).await;
    }
}

async fn write(client: &Client, worker: &str) {
    for number in 1..=u64::MAX {
        let key = format!("/app/writes/{worker}/{number}");
        match client.keys().put(key, "value").await {
            Ok(_) => println!("{worker} write {number}"),
            Err(error) => println!("{worker} write {number} {:?}", error.to_string()),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn watch(client: &Client, worker: &str) -> Outcome {
    let mut watcher = client.watch(WatchCreateRequest {
        key: "/app/config/feed".into(),
        start_revision: 1,
        ..Default::default()
    });
    loop {
        for event in watcher.next().await?.events {
            println!("{worker} event {}", event.kv.unwrap_or_default().version);
        }
    }
}

async fn follow(client: &Client, worker: &str) -> Outcome {
    let mut config = client
        .follow::<BTreeMap<String, u64>>("/app/config/")
        .await?;
    loop {
        println!("{worker} state {}", config.current()["feed"]);
        config.changed().await;
    }
}

async fn hold_lease(client: &Client, worker: &str) -> Outcome {
    let lease = client.lease(TTL).await?;
    let request = PutRequest {
        key: format!("/app/leases/{worker}").into(),
        lease: lease.id(),
        ..Default::default()
    };
    client.put(request).await?;
    Err(lease.ended(drop).await.into())
}

async fn hold_lock(client: &Client, worker: &str) -> Outcome {
    let lock = client.lock(format!("/locks/{worker}")).ttl(TTL).await?;
    Err(lock.lost().await.into())
}
