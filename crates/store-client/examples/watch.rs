//! Prints the keys below a prefix, and then every change to them.
//!
//! ```sh
//! eval "$(skein env)"
//! cargo run -p store-client --example watch -- /skein/endpoints/
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::error::Error;

use store_client::etcdserverpb::{RangeRequest, WatchCreateRequest};
use store_client::mvccpb::KeyValue;
use store_client::{Bytes, Client, WatchError, prefix_end};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let prefix = Bytes::from(std::env::args().nth(1).ok_or("usage: watch PREFIX")?);
    let client = Client::from_env()?;

    let request = RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(&prefix),
        ..Default::default()
    };
    let current = client.range(request).await?;
    for kv in &current.kvs {
        print("EXISTS", kv);
    }

    // Starting at the next revision misses no change that was made after the read.
    let mut watcher = client.watch(WatchCreateRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        start_revision: current.header.ok_or("the response has no header")?.revision + 1,
        ..Default::default()
    });
    loop {
        match watcher.next().await {
            Ok(batch) => {
                for event in batch.events {
                    print(event.r#type().as_str_name(), &event.kv.unwrap_or_default());
                }
            }
            // The watcher keeps its position, and the next call tries all endpoints again.
            Err(WatchError::Unavailable(error)) => eprintln!("{error}"),
            Err(error) => return Err(error.into()),
        }
    }
}

fn print(action: &str, kv: &KeyValue) {
    let key = String::from_utf8_lossy(&kv.key);
    println!("{action} {key} {}", String::from_utf8_lossy(&kv.value));
}
