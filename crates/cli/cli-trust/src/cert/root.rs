//! `skein cert root` and `rotate-root`: the root that signs the certificates of `tls: internal`.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use control_api::certificate::certificates_client::CertificatesClient;
use control_api::certificate::{InternalRootRequest, InternalRootResponse};
use serde::Serialize;

/// Print the root certificate of `tls: internal`, for clients to trust
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein cert root > root.pem
  curl --cacert root.pem https://shop.internal/")]
pub struct Root {}

impl MeshCommand for Root {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let call = |channel| async move {
            let mut client = CertificatesClient::new(channel);
            Ok(client
                .internal_root(InternalRootRequest {})
                .await?
                .into_inner())
        };
        output.show(&RootReport::new(session.store().read(call).await?))
    }
}

/// Replace the root of `tls: internal`, and print the new one
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein cert rotate-root > root.pem

Use this if the root's key is lost or may have been exposed. All internal certificates are reissued
within seconds, and clients reject them until they trust the new root.")]
pub struct RotateRoot {}

impl MeshCommand for RotateRoot {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let call = |channel| async move {
            let mut client = CertificatesClient::new(channel);
            Ok(client
                .rotate_internal_root(InternalRootRequest {})
                .await?
                .into_inner())
        };
        output.show(&RootReport::new(session.store().write(call).await?))
    }
}

/// The result of both commands.
#[derive(Debug, Serialize)]
struct RootReport {
    /// In PEM.
    certificate: String,
    expires_unix_seconds: u64,
}

impl RootReport {
    fn new(root: InternalRootResponse) -> Self {
        Self {
            certificate: root.certificate,
            expires_unix_seconds: root.not_after,
        }
    }
}

impl Report for RootReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        self.certificate
            .lines()
            .try_for_each(|line| writeln!(out, "{line}"))
    }
}
