//! Registers an endpoint with a service until Ctrl-C, as a server would register itself.
//!
//! ```sh
//! skein login TOKEN
//! cargo run -p store-client --example register -- web 127.0.0.1:8000
//! ```

#![allow(clippy::print_stdout)]

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use store_client::etcdserverpb::PutRequest;
use store_client::{Client, ClientError};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, service, address] = &arguments[..] else {
        return Err("usage: register SERVICE IP:PORT".into());
    };
    let address: SocketAddr = address.parse()?;
    let key = format!("/skein/endpoints/default/{service}/{address}");
    let client = match std::env::var_os("ETCDCTL_ENDPOINTS") {
        Some(_) => Client::from_env()?,
        None => Client::from_login().await?,
    };
    let mut interrupt = signal(SignalKind::interrupt())?;

    loop {
        // If this process dies, the lease expires after 10 s, which deletes the key.
        let lease = client.lease(Duration::from_secs(10)).await?;
        let request = PutRequest {
            key: key.clone().into(),
            value: format!(r#"{{"address":"{address}"}}"#).into(),
            lease: lease.id(),
            ..Default::default()
        };
        client.put(request).await?;
        println!("registered as {key}");

        tokio::select! {
            error = lease.ended(|change| println!("{change:?}")) => match error {
                ClientError::NotFound { .. } => println!("the lease was lost"),
                error => return Err(error.into()),
            },
            _ = interrupt.recv() => {
                lease.revoke().await?;
                return Ok(());
            }
        }
    }
}
