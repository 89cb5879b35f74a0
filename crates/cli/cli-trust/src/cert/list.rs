//! `skein cert list`: each managed certificate's state, expiry and last error.

use std::io;
use std::time::SystemTime;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use control_api::MESSAGE_BYTES_MAX;
use control_api::certificate::certificates_client::CertificatesClient;
use control_api::certificate::{Certificate, ListRequest, State};
use serde::Serialize;

use crate::cert::services;

/// List managed certificates, with their expiry and last error
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein cert list
  skein cert list -o json
  skein cert list --services")]
pub struct List {
    /// List the certificates that nodes hold for their services instead
    #[arg(long)]
    services: bool,
}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.services {
            return services::list(session, output).await;
        }
        output.show(&ListReport::new(fetch(session).await?))
    }
}

pub(super) async fn fetch(session: &Session) -> Result<Vec<Certificate>, CommandError> {
    let call = |channel| async move {
        let mut client =
            CertificatesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(client.list(ListRequest {}).await?.into_inner())
    };
    Ok(session.store().read(call).await?.certificates)
}

/// The result of `cert list` and `cert renew`.
#[derive(Debug, Serialize)]
pub(super) struct ListReport {
    certificates: Vec<ListEntry>,
    #[serde(skip)]
    now: u64,
}

#[derive(Debug, Serialize)]
struct ListEntry {
    host: String,
    issuer: String,
    state: &'static str,
    listeners: Vec<String>,
    serial: Option<String>,
    expires_unix_seconds: Option<u64>,
    next_attempt_unix_seconds: Option<u64>,
    failures: u32,
    last_error: Option<String>,
}

impl ListReport {
    pub(super) fn new(certificates: Vec<Certificate>) -> Self {
        let text = |text: String| (!text.is_empty()).then_some(text);
        let time = |seconds: u64| (seconds > 0).then_some(seconds);
        let entry = |certificate: Certificate| ListEntry {
            state: state_label(certificate.state()),
            host: certificate.host,
            issuer: certificate.issuer,
            listeners: certificate.listeners,
            serial: text(certificate.serial),
            expires_unix_seconds: time(certificate.not_after),
            next_attempt_unix_seconds: time(certificate.next_attempt),
            failures: certificate.failures,
            last_error: text(certificate.last_error),
        };
        Self {
            certificates: certificates.into_iter().map(entry).collect(),
            now: age::unix_seconds(SystemTime::now()),
        }
    }
}

fn state_label(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Pending => "pending",
        State::Valid => "valid",
        State::Renewing => "renewing",
        State::Failing => "failing",
        State::Expired => "expired",
        State::Unused => "unused",
    }
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let headings = [
            "HOST",
            "ISSUER",
            "STATE",
            "EXPIRES",
            "NEXT ATTEMPT",
            "LAST ERROR",
        ];
        let mut table = Table::new(&headings);
        let relative = |time| format!("in {}", age::since(Some(self.now), time));
        for entry in &self.certificates {
            table.row([
                entry.host.clone(),
                entry.issuer.clone(),
                entry.state.to_owned(),
                entry
                    .expires_unix_seconds
                    .map(tls::date)
                    .unwrap_or_default(),
                entry
                    .next_attempt_unix_seconds
                    .map(relative)
                    .unwrap_or_default(),
                entry.last_error.clone().unwrap_or_default(),
            ]);
        }
        table.write(out)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;

    use super::*;

    #[test]
    fn shows_the_expiry_and_the_last_error() {
        let mut report = ListReport::new(vec![Certificate {
            host: "a.test".into(),
            issuer: "ca".into(),
            state: State::Failing.into(),
            not_after: 86_400,
            next_attempt: 400,
            last_error: "rate limited".into(),
            ..Certificate::default()
        }]);
        report.now = 100;
        let (text, json) = rendered(&report);
        let row = "a.test  ca      failing  1970-01-02 00:00 UTC  in 5m         rate limited";
        assert_eq!(text.lines().nth(1), Some(row));
        assert_eq!(json["certificates"][0]["expires_unix_seconds"], 86_400);
        assert!(json["certificates"][0]["serial"].is_null());
    }
}
