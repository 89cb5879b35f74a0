//! `skein run`: runs a command as a service.
//!
//! One of these processes stays beside every service, so it is kept small: it has one thread, and
//! no traffic passes through it.

mod child;
mod environment;
mod exec;
mod session;
mod signals;
mod supervisor;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::Parser;
use proxy_config::compiled::is_dns_label;
use service_local::protocol::{Instance, Listen, Open};
use service_local::{ProcessTree, SocketAddress};

use self::child::Child;
use self::session::{Drain, Session};
use self::signals::Signals;
use self::supervisor::Supervisor;
use crate::client::options::{duration, label};
use crate::error::CommandError;
use crate::output::{Format, Output};

/// Run a command as a service: with its identity, and as one of its instances
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("listen").args(["port", "unix"]))]
#[command(after_help = "\
Examples:
  skein run api --port 8000 -- ./api-server          # an instance, which listens on 127.0.0.1
  skein run web -- curl http://api.skein/v1/items    # only a caller
  skein run api --unix /run/api/http.sock --label version=v2 -- ./api-server

It needs a node on this machine, and no login. The command and its descendants call other services
through `http_proxy`, which is set for them, or through the node's DNS server.

Signals are passed on to the command; SIGTERM and SIGINT first drain the instance, unless they are
repeated. The exit code is the command's: 126 if it cannot be executed, and 127 if it is not found.")]
pub(crate) struct Run {
    /// Name of the Service, or NAMESPACE/NAME
    service: String,
    /// Loopback port that the command listens on; registers an instance once it is ready
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Register the port even if another process of this user listens on it, as for `docker run -p`
    #[arg(long, requires = "port")]
    any_process: bool,
    /// Unix socket that the command listens on, instead of a port
    #[arg(long, value_name = "PATH")]
    unix: Option<PathBuf>,
    /// Label of the instance, for subsets; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label, requires = "listen")]
    labels: Vec<(String, String)>,
    /// Load-balancing weight of the instance [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), requires = "listen")]
    weight: Option<u32>,
    /// Namespace of the Service [default: `default`]
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// How long to wait for the service's certificate before giving up
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    start_timeout: Duration,
    /// How long to wait for requests in flight before signalling the command
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    drain_timeout: Duration,
    /// The node's --service-socket: @NAME or a path
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "SKEIN_SERVICE_SOCKET",
        default_value_t
    )]
    socket: SocketAddress,
    /// User that the node runs as, unless that is root or this user
    #[arg(
        long,
        value_name = "USER",
        env = "SKEIN_NODE_USER",
        default_value = "skein"
    )]
    node_user: String,
    /// Output format for errors; standard output belongs to the command
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t)]
    output: Format,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The command line with no other command than `run`.
#[derive(Parser)]
enum OnlyRun {
    Run(Run),
}

/// Runs a valid `skein run`, or its child, without building the parser of all other commands, whose
/// memory would stay resident. Returns `None` for any other command line.
pub(crate) fn dispatch(arguments: &[OsString]) -> Option<ExitCode> {
    match arguments {
        [name, rest @ ..] if name == exec::PROGRAM_NAME => exec::run(rest),
        [_, command, ..] if command == "run" => {
            let OnlyRun::Run(run) = OnlyRun::try_parse_from(arguments).ok()?;
            Some(run.run())
        }
        _ => None,
    }
}

impl Run {
    /// Runs the command and returns its exit code.
    pub(crate) fn run(self) -> ExitCode {
        crate::parent::exit_with_parent();
        let result = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_io_events_per_tick(8)
            .build()
            .map_err(failed_to_start)
            .and_then(|runtime| runtime.block_on(self.supervise()));
        match result {
            Ok(status) => exit_like(status),
            Err(error) => Output::standard(self.output).finish(Err(error)),
        }
    }

    async fn supervise(&self) -> Result<ExitStatus, CommandError> {
        let open = self.request()?;
        let is_instance = open.instance.is_some();
        let tree = ProcessTree::become_root().map_err(failed_to_start)?;
        let node = session::Node {
            socket: self.socket.clone(),
            user: self.node_user.clone(),
        };
        let mut session = Session::new(node, open, tree, Output::standard(self.output));
        let accepted = session.start(self.start_timeout).await?;

        let signals = Signals::intercept(is_instance).map_err(failed_to_start)?;
        let mut command = exec::command(&self.command);
        let own_hosts = environment::own_hosts();
        command.envs(environment::variables(accepted.proxy, &own_hosts, |name| {
            std::env::var(name).ok()
        }));
        let child = Child::spawn(command, is_instance).map_err(failed_to_start)?;
        let mut supervisor = Supervisor {
            child,
            signals,
            output: Output::standard(self.output),
        };
        let drain = Drain::default();
        let status = tokio::select! {
            never = session.maintain(accepted, &drain) => match never {},
            status = async {
                if is_instance {
                    supervisor.wait_with_drain(&drain, self.drain_timeout).await
                } else {
                    supervisor.wait().await
                }
            } => status,
        };
        status.map_err(|error| CommandError::failed(format!("lost track of the command: {error}")))
    }

    fn request(&self) -> Result<Open, CommandError> {
        let (namespace, service) = match (self.service.split_once('/'), self.namespace.as_deref()) {
            (Some((named, _)), Some(flag)) if named != flag => {
                return Err(CommandError::usage(format!(
                    "{} is not in the namespace {flag}; omit --namespace",
                    self.service
                )));
            }
            (Some(qualified), _) => qualified,
            (None, flag) => (
                flag.unwrap_or(proxy_config::DEFAULT_NAMESPACE),
                &*self.service,
            ),
        };
        if let Some(bad) = [namespace, service].iter().find(|it| !is_dns_label(it)) {
            return Err(CommandError::usage(format!(
                "`{bad}` cannot name a Service or its namespace; use lower-case letters, digits \
                 and `-`"
            )));
        }
        let listen = match &self.unix {
            Some(path) => Some(Listen::Unix(absolute(path)?)),
            None => self.port.map(Listen::Port),
        };
        Ok(Open {
            namespace: namespace.to_owned(),
            service: service.to_owned(),
            instance: listen.map(|listen| Instance {
                listen,
                labels: self.labels.iter().cloned().collect(),
                weight: self.weight.unwrap_or(1),
                any_process: self.any_process,
            }),
        })
    }
}

/// The node has another working directory.
fn absolute(path: &std::path::Path) -> Result<PathBuf, CommandError> {
    let invalid = |error| CommandError::usage(format!("--unix {}: {error}", path.display()));
    let absolute = std::path::absolute(path).map_err(invalid)?;
    std::os::unix::net::SocketAddr::from_pathname(&absolute).map_err(invalid)?;
    Ok(absolute)
}

fn failed_to_start(error: std::io::Error) -> CommandError {
    CommandError::failed(format!("failed to start the command: {error}"))
}

/// Ends this process as the command ended. Shells and systemd treat death by SIGINT or SIGTERM
/// differently from any exit code.
fn exit_like(status: ExitStatus) -> ExitCode {
    if let Some(signal) = status.signal() {
        signals::die_of(signal);
    }
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> Result<Open, String> {
        let arguments = ["skein", "run"].into_iter().chain(line.split(' '));
        let OnlyRun::Run(run) = OnlyRun::try_parse_from(arguments).map_err(|it| it.to_string())?;
        run.request().map_err(|error| error.message)
    }

    #[test]
    fn the_namespace_comes_from_the_name_or_the_flag() {
        let caller = request("web -- curl --port 1").unwrap();
        assert_eq!((&*caller.namespace, caller.instance), ("default", None));
        let qualified = request("shop/api --unix api.sock -- server").unwrap();
        assert_eq!(
            request("api --namespace shop --unix api.sock -- server").as_ref(),
            Ok(&qualified)
        );
        let path = std::env::current_dir().unwrap().join("api.sock");
        assert_eq!(qualified.instance.unwrap().listen, Listen::Unix(path));
    }

    #[test]
    fn invalid_command_lines_are_refused() {
        for (line, expected) in [
            ("api", "<COMMAND>"),
            ("api --port 0 -- a", "--port"),
            ("api --port 1 --unix s -- a", "cannot be used with"),
            ("api --label a=b -- a", "--port"),
            ("api.skein -- a", "cannot name a Service"),
            ("a/api --namespace b -- a", "omit --namespace"),
            (&format!("api --unix {} -- a", "s".repeat(108)), "--unix"),
        ] {
            let error = request(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
