//! `skein serve`: runs a standalone node, and applies the resources of one site to it.

mod checks;
mod ownership;
mod ports;
mod readiness;
mod site;
mod target;

use std::path::PathBuf;
use std::process::ExitCode;

use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Format, Output};
use model::{Host, NodeName};
use node_base::options::{ConfigGate, NodeOptions};
use node_config::safety::local::lift_quarantines;
use node_trust::identity::founding::{FoundingOptions, found_standalone_mesh};

use self::ports::Ports;
use self::site::{Site, SiteFlags, Variant};
use super::flags::Node;
use super::launch::{self, Settings};
use super::owner::act_as_site_owner;
use super::standalone::{self, ServeRecord};
use super::{host_name, own_session, preflight};

/// Serve an application or a directory, with HTTPS if it has a domain
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein serve localhost:3000 --listen :8080
  skein serve ./public --domain example.com
  skein serve ./public --print

It runs a node until Ctrl-C. Only the site is open to other machines. Commands such as `skein
status` and `skein apply` find the node through its data directory.

To add a site, `skein apply` a VirtualHost with `listeners: [serve]`. With --domain, it gets its own
certificate and redirect. If it serves another directory, allow that with --files-root.

To add more machines, stop it and run `skein init` on the same data directory.")]
pub struct Serve {
    #[command(flatten)]
    site: SiteFlags,
    /// Further directories below which the sites that you add may serve files
    #[arg(long, value_name = "DIR,…", value_delimiter = ',', value_parser = target::directory)]
    files_root: Vec<PathBuf>,
    /// Start even if the sites that you have added lose a protection, as with another --listen
    #[arg(long)]
    accept_impact: bool,
    /// Print the site's resources as YAML, and exit
    #[arg(long)]
    print: bool,
    /// Directory for the node's config, keys and certificates [default: $SKEIN_DATA_DIR, or
    /// ./skein-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Node name, which cannot be changed later [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<NodeName>,
}

impl Serve {
    /// Runs the node until it is asked to stop.
    pub fn run(self) -> ExitCode {
        let mut output = Output::standard(Format::Text);
        if self.print {
            let yaml = Site::new(self.site).and_then(|mut site| {
                site.node = Some(self.name.map_or_else(host_name, Ok)?);
                Ok(site.yaml(Variant::Latest))
            });
            let printed = yaml.and_then(|yaml| output.raw(yaml.as_bytes()));
            return output.finish(printed);
        }
        launch::run(&mut output, |output| self.prepare(output))
    }

    fn prepare(self, output: &mut Output<'_>) -> Result<Settings, CommandError> {
        let mut site = Site::new(self.site)?;
        let (confined, ports) = Ports::reserve().map_err(|error| {
            CommandError::failed(format!("failed to open a port on loopback: {error}"))
        })?;
        let mut files_roots = Vec::from_iter(site.target.directory().cloned());
        files_roots.extend(self.files_root);
        let node = Node {
            name: self.name,
            data_dir: self.data_dir,
            files_root: files_roots.clone(),
            ..confined
        };
        let (data_dir, is_set_up) = (node.data_dir(), node.credentials_dir().is_set_up());
        if (is_set_up || preflight::has_mesh(&data_dir))
            && ServeRecord::of_standalone(&data_dir)?.is_none()
        {
            return Err(CommandError::new(
                ErrorKind::Refused,
                format!(
                    "{} belongs to a mesh; run it with `skein node` and pass the output of `skein \
                     serve --print` to `skein apply`, or use another --data-dir",
                    data_dir.display()
                ),
            ));
        }
        act_as_site_owner(&data_dir, output)?;
        checks::run(&site, &data_dir, output)?;
        if is_set_up {
            let remedy = "stop it, or give this site its own, such as --data-dir .skein-2";
            let _lock = standalone::lock(&data_dir, remedy)?;
            // The command line states the site, so no earlier config can stand in for it.
            lift_quarantines(&data_dir).map_err(|error| CommandError::failed(error.to_string()))?;
        } else {
            found(&node.clone().resolve_new(&Host::Ip(standalone::IP))?.options)?;
        }
        let mut settings = node.resolve()?;
        site.node = Some(settings.options.name.clone());
        // The directory of an earlier run is no longer allowed.
        settings.options.files_roots = files_roots;
        // The previous site may be open to more clients than this one.
        settings.options.config_gate = Some(ConfigGate::default());
        settings.log_level = tracing::Level::WARN;
        let publishing = publish(site, settings.options.clone(), self.accept_impact);
        settings.after_start = Some(Box::pin(ports.keep_during(publishing)));
        Ok(settings)
    }
}

fn found(options: &NodeOptions) -> Result<(), CommandError> {
    let data_dir = &options.data_dir;
    let is_new = !data_dir.exists();
    let lock = standalone::lock(data_dir, "use another --data-dir")?;
    if is_new {
        // The default directory is often inside a repository, and holds private keys.
        let _ = std::fs::write(data_dir.join(".gitignore"), "*\n");
    }
    // The record comes first, so that a crash leaves no directory that looks like another mesh's.
    ServeRecord::founding().save(data_dir)?;
    drop(lock);
    let mesh = FoundingOptions {
        trust_domain: None,
        certificate_ttl: standalone::CERTIFICATE_TTL,
    };
    found_standalone_mesh(options, &mesh).map_err(|error| CommandError::failed(error.to_string()))
}

/// Applies the site to the running node, and prints each URL once it works.
async fn publish(site: Site, node: NodeOptions, accepts_impact: bool) -> Result<(), CommandError> {
    let mut output = Output::standard(Format::Text);
    let resources = site.resources(Variant::Latest)?;
    let session = Box::pin(own_session::open(&node)).await?;
    let mut record = ServeRecord::load(&node.data_dir)?.unwrap_or_else(ServeRecord::founding);
    own_session::retry(|| readiness::check_upgraded(&session)).await?;
    let revision = Box::pin(ownership::apply(
        &session,
        &site,
        accepts_impact,
        &mut output,
    ))
    .await?;
    record.set_files_roots(&node.files_roots);
    record.save(&node.data_dir)?;
    if let Some(gate) = &node.config_gate {
        gate.open();
    }
    own_session::retry(|| readiness::check_applied(&session, &resources, revision)).await?;
    if let Err(error) = Box::pin(readiness::retry_certificates(&session, &mut output)).await {
        output.note(&format!(
            "warning: failed to retry the certificates: {}",
            error.message
        ));
    }
    Box::pin(readiness::note_open_addresses(&session, &mut output)).await?;
    Box::pin(readiness::announce(
        &session,
        &site,
        &node.data_dir,
        &mut output,
    ))
    .await;
    Ok(())
}
