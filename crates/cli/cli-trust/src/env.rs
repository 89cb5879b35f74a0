//! `skein env`: prints the variables with which etcdctl uses a login or a node's credentials.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use cli_base::client::identity::Identity;
use cli_base::client::options::Options;
use cli_base::client::session::block_on;
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use model::shell;
use serde::Serialize;

/// Print the environment variables that etcdctl needs
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  eval \"$(skein env)\" && etcdctl endpoint status
  skein env --data-dir /var/lib/skein -o json

The variables name the files of the login or node. etcdctl does not renew a login's certificate;
this command does, like any other.")]
pub struct Env {
    #[command(flatten)]
    pub options: Options,
}

impl Env {
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let options = self.options;
        let identity = Identity::select(&options)?.ok_or_else(|| {
            CommandError::not_found(
                "no login is selected; run `skein login TOKEN`, or specify --context or --data-dir",
            )
        })?;
        block_on(Box::pin(async { Ok(identity.refresh().await?) }))?;
        identity.save(&identity.credentials())?;
        let url = |endpoint: String| match endpoint.contains("://") {
            true => endpoint,
            false => format!("https://{endpoint}"),
        };
        let endpoints: Vec<_> = identity.endpoints().into_iter().map(url).collect();
        let path = |given: Option<PathBuf>, own: PathBuf| {
            let path = given.unwrap_or(own);
            std::path::absolute(&path)
                .unwrap_or(path)
                .display()
                .to_string()
        };
        let dir = identity.dir();
        output.show(&EnvReport(BTreeMap::from([
            ("ETCDCTL_ENDPOINTS", endpoints.join(",")),
            ("ETCDCTL_CACERT", path(options.cacert, dir.ca_file())),
            ("ETCDCTL_CERT", path(options.cert, dir.certificate_file())),
            ("ETCDCTL_KEY", path(options.key, dir.key_file())),
        ])))
    }
}

#[derive(Debug, Serialize)]
struct EnvReport(BTreeMap<&'static str, String>);

impl Report for EnvReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        for (name, value) in &self.0 {
            writeln!(out, "export {name}={}", shell::word(value.as_bytes()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use cli_base::output::Format;

    use super::*;

    #[test]
    fn a_shell_reads_each_value_back_unchanged() {
        let value = r#"/home/o'neil/a "b" $(echo c) `echo d` \e ü"#;
        let mut exports = Vec::new();
        let report = EnvReport(BTreeMap::from([("VALUE", value.to_owned())]));
        Output::new(Format::Text, &mut exports, io::sink())
            .show(&report)
            .unwrap();
        let script = String::from_utf8(exports).unwrap() + r#"printf %s "$VALUE""#;
        let shell = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(shell.stdout).unwrap(), value);
    }
}
