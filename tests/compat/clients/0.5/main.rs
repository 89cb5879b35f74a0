//! A frozen program for release 0.5 (commit 3a1ca72e). `client-0-5 ENDPOINT CA CERT KEY` reads a
//! node's status over TLS.
//!
//! The programs for 0.1 to 0.4 cover the rest of its API, which 0.5 left unchanged.

#![allow(dead_code, reason = "most of the program only has to compile")]

#[macro_use]
#[path = "../macros.rs"]
mod macros;
mod additions;
mod protobuf;

use std::error::Error;

use store_client::{Client, ClientOptions, Dialer, PemSource, TlsFiles};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, endpoint, ca, certificate, key] = &arguments[..] else {
        return Err("expected ENDPOINT CA CERT KEY".into());
    };
    let files = TlsFiles {
        identity: Some((
            PemSource::new("CERT", certificate),
            PemSource::new("KEY", key),
        )),
        trusted_ca: Some(PemSource::new("CA", ca)),
    };
    let options = ClientOptions {
        tls: Some(Dialer::tls(files)?),
        ..Default::default()
    };
    Client::new([endpoint.as_str()], options)?.status().await?;
    Ok(())
}
