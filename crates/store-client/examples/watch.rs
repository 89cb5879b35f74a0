//! Keeps a copy of the keys below a prefix, and prints it after each change.
//!
//! ```sh
//! skein login TOKEN
//! cargo run -p store-client --example watch -- blog/
//! ```
//!
//! docs/store/from-code.md shows this program.

#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let prefix = std::env::args().nth(1).ok_or("usage: watch PREFIX")?;
    let client = match std::env::var_os("ETCDCTL_ENDPOINTS") {
        Some(_) => store_client::Client::from_env()?,
        None => store_client::Client::from_login().await?,
    };
    let mut config = client.follow::<BTreeMap<String, String>>(prefix).await?;
    loop {
        println!("{:?}", config.current());
        config.changed().await;
    }
}
