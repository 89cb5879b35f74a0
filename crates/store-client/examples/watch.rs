//! Keeps a copy of the keys below a prefix, and prints it after each change.
//!
//! ```sh
//! skein login TOKEN
//! cargo run -p store-client --example watch -- /shop/config/
//! ```
//!
//! docs/store/from-code.md shows this program.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use store_client::etcdserverpb::{RangeRequest, WatchCreateRequest};
use store_client::mvccpb::event::EventType;
use store_client::{Bytes, Client, prefix_end};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let prefix = Bytes::from(std::env::args().nth(1).ok_or("usage: watch PREFIX")?);
    let client = match std::env::var_os("ETCDCTL_ENDPOINTS") {
        Some(_) => Client::from_env()?,
        None => Client::from_login().await?,
    };
    loop {
        if let Err(error) = follow(&client, &prefix).await {
            eprintln!("{error}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn follow(client: &Client, prefix: &Bytes) -> Result<(), Box<dyn Error>> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let request = RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        ..Default::default()
    };
    let read = client.range(request).await?;
    let revision = read.header.ok_or("the response has no header")?.revision;
    let pairs = read.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value)));
    let mut config = BTreeMap::from_iter(pairs);

    let mut watcher = client.watch(WatchCreateRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        start_revision: revision + 1,
        ..Default::default()
    });
    loop {
        println!("{config:?}");
        for event in watcher.next().await?.events {
            let (action, kv) = (event.r#type(), event.kv.unwrap_or_default());
            match action {
                EventType::Put => config.insert(text(&kv.key), text(&kv.value)),
                EventType::Delete => config.remove(&text(&kv.key)),
            };
        }
    }
}
