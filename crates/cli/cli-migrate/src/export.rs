//! `skein export envoy`: prints a static config for Envoy, and reports what it cannot express.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use cli_base::client::runner::{Remote, run_local};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use cli_config::documents::Inputs;
use model::{CONFIG_PREFIX, ConfigRevision, NodeName};
use proxy_config::compiled::{CertificateId, ResourceName, TargetNode};
use proxy_config::migration::{CURRENT, migrate};
use proxy_config::{ConfigSet, Kind, PrivateKey, validate_config};
use serde::Serialize;
use serde_json::Value;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;
use xds_resources::{Credentials, KeyPair, Unsupported};

/// Convert Skein's config to that of another proxy
#[derive(Debug, clap::Subcommand)]
pub enum ExportCommand {
    Envoy(Remote<ExportEnvoy>),
}

/// Print a static Envoy bootstrap file for the mesh's config, or for files
#[derive(Debug, clap::Args)]
#[command(after_help = "\
What Envoy cannot express is listed on standard error. If it protects or routes traffic, Envoy
refuses that traffic, and the exit code is 3.

Examples:
  skein export envoy > envoy.yaml
  skein export envoy --label proxy=envoy > envoy.yaml
  skein export envoy -f config/ --include-secrets > envoy.yaml")]
pub struct ExportEnvoy {
    /// Read this file, directory or `-` instead of the mesh's config; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-")]
    files: Vec<PathBuf>,
    /// The name that the `nodes` selectors of resources see
    #[arg(long, value_name = "NAME", default_value = "envoy")]
    node: NodeName,
    /// A label that the `nodes` selectors see, such as zone=a; repeatable
    #[arg(long = "label", value_name = "K=V", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// The address of listeners that specify only a port
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    proxy_ip: IpAddr,
    /// Include password hashes, the `service_headers` of ext_authz, and the private keys of Secrets
    /// in files. Header edits are always included
    #[arg(long)]
    include_secrets: bool,
    /// Exit with 0 even if Envoy will refuse some traffic
    #[arg(long)]
    allow_partial: bool,
}

/// The result. As text, it is only the config, so that it can be piped.
#[derive(Serialize)]
struct ExportReport<'a> {
    config: &'a Value,
    complete: bool,
    findings: Vec<FindingLine<'a>>,
    /// The listeners whose `nodes` selects other proxies.
    excluded_listeners: &'a [String],
}

#[derive(Serialize)]
struct FindingLine<'a> {
    resource: &'a str,
    path: &'a str,
    refuses: bool,
    consequence: &'a str,
}

/// The keys that files hold in plaintext. Those in the store are sealed, and only nodes open them.
struct PlaintextKeys;

impl Credentials for PlaintextKeys {
    fn private_key(&self, _: &ResourceName, key: &PrivateKey) -> Option<String> {
        key.pem().map(ToString::to_string)
    }

    fn managed_certificate(&self, _: &CertificateId) -> Option<KeyPair> {
        None
    }
}

impl ExportCommand {
    pub fn run(self) -> ExitCode {
        let Self::Envoy(remote) = self;
        if remote.command.files.is_empty() {
            return remote.run();
        }
        let Remote { command, options } = remote;
        run_local(options.output, |output| {
            let inputs = Inputs::new(command.files.clone());
            let documents = inputs.load(options.namespace.as_deref())?;
            command.export(&documents.resources.into_iter().collect(), output)
        })
    }
}

impl MeshCommand for ExportEnvoy {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        // All namespaces: a listener's filters also protect the virtual hosts of the others.
        let request = RangeRequest {
            key: CONFIG_PREFIX.into(),
            range_end: prefix_end(CONFIG_PREFIX.as_bytes()),
            ..Default::default()
        };
        let stored = session.store().range(request).await?.kvs;
        let pairs = stored
            .iter()
            .map(|kv| (&kv.key, &kv.value, kv.mod_revision));
        self.export(&ConfigSet::from_pairs(pairs), output)
    }
}

impl ExportEnvoy {
    fn export(&self, set: &ConfigSet, output: &mut Output<'_>) -> Result<(), CommandError> {
        let validated = validate_config(&migrate(set, CURRENT)).map_err(|errors| CommandError {
            message: "the config is not valid; nothing was exported".into(),
            ..CommandError::invalid(&errors)
        })?;
        let target = TargetNode {
            node: self.node.clone(),
            labels: BTreeMap::from_iter(self.labels.clone()),
            proxy_ip: self.proxy_ip,
        };
        let config = validated.compile(&target, None, ConfigRevision(0)).config;
        let credentials = self
            .include_secrets
            .then_some::<&dyn Credentials>(&PlaintextKeys);
        let export = xds_resources::export(&config, credentials);
        let findings = &export.unsupported;
        let listeners = set.of_kind(Kind::Listener).map(|listener| listener.id());
        let excluded = listeners.filter(|id| !config.listeners.contains_key(&id.name));
        let excluded: Vec<_> = excluded.map(|id| id.to_string()).collect();
        let refusing = findings.iter().filter(|it| it.refuses).count();
        output.show(&ExportReport {
            config: &export.bootstrap,
            complete: refusing == 0,
            findings: findings.iter().map(FindingLine::from).collect(),
            excluded_listeners: &excluded,
        })?;
        for listener in &excluded {
            output.note(&format!(
                "excluded: {listener}: its `nodes` does not select this Envoy; to include it, pass \
                 --label or --node"
            ));
        }
        for finding in findings {
            let impact = if finding.refuses {
                "refused"
            } else {
                "differs"
            };
            output.note(&format!("{impact}: {finding}"));
        }
        if refusing == 0 || self.allow_partial {
            return Ok(());
        }
        Err(CommandError::new(
            ErrorKind::Refused,
            "Envoy will refuse some traffic that Skein serves; change the config, or accept that \
             with --allow-partial",
        ))
    }
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = parts.ok_or("write K=V, such as zone=a")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl<'a> From<&'a Unsupported> for FindingLine<'a> {
    fn from(finding: &'a Unsupported) -> Self {
        Self {
            resource: &finding.resource,
            path: &finding.path,
            refuses: finding.refuses,
            consequence: &finding.consequence,
        }
    }
}

impl Report for ExportReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(xds_resources::to_yaml(self.config).as_bytes())
    }

    fn yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        self.text(out)
    }
}
