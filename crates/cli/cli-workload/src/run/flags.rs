//! The command line of `skein run`, and the request that it makes to the node.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use cli_base::client::options::{duration, label};
use cli_base::error::CommandError;
use cli_base::output::Format;
use nix::sys::signal::Signal;
use nix::unistd::Gid;
use proxy_config::compiled::is_dns_label;
use service_local::protocol::{Instance, Listen, Open, Port, Workload};
use service_netns::HostPort;

use super::session::Node;
use super::settings::variables;
use super::user;
use super::user::Account;

/// Run a command as a service: with its identity, and as one of its instances
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("listen").args(["ports", "unix", "address"]).multiple(true))]
#[command(group = clap::ArgGroup::new("followed").args(["ports", "unix", "address", "follow_settings"]).multiple(true))]
#[command(after_help = "\
Examples:
  skein run api --isolate --port 8000 -- ./api-server    # an instance
  skein run web --isolate -- curl http://api/v1/items    # only a caller
  skein run api --isolate --user api --port 8000 --port admin=9001 -- ./api-server
  skein run api --unix /run/api/http.sock --label version=v2 -- ./api-server

It needs a node on this machine, and no login. With --isolate, the command gets a network of its
own, in which the names of services resolve and which only permitted callers reach. Otherwise it
should listen on 127.0.0.1, and calls services through `http_proxy` or the node's DNS server.

Signals are passed on to the command; SIGTERM and SIGINT first drain the instance, unless they are
repeated. The exit code is the command's: 126 if it cannot be executed, and 127 if it is not found.")]
pub struct Run {
    /// Name of the Service, or NAMESPACE/NAME
    pub(super) service: String,
    /// Run the command in a network namespace of its own; needs `nft` and `ip`
    #[arg(long, conflicts_with_all = ["any_process", "unix", "address"])]
    pub(super) isolate: bool,
    /// Loopback port of the machine that the isolated command reaches at localhost; repeatable
    #[arg(
        long = "host-port",
        value_name = "PORT[/tcp|/udp]",
        requires = "isolate"
    )]
    #[arg(conflicts_with_all = ["any_process", "unix", "address"])]
    pub(super) host_ports: Vec<HostPort>,
    /// Switch from root to this user, by name or number, before contacting the node
    #[arg(long, value_name = "USER[:GROUP]", value_parser = Account::parse)]
    pub(super) user: Option<Account>,
    /// Port that the command listens on; registers an instance once it is ready; repeatable
    #[arg(long = "port", value_name = "[NAME=]PORT", value_parser = port)]
    pub(super) ports: Vec<Port>,
    /// Register the port even if another process of this user listens on it, as for `docker run -p`
    #[arg(long, requires = "ports")]
    any_process: bool,
    /// Let the command listen beyond loopback although a policy restricts who may call its Service
    #[arg(long, requires = "ports", conflicts_with = "isolate")]
    pub(super) allow_exposed: bool,
    /// Unix socket that the command listens on, instead of a port
    #[arg(long, value_name = "PATH", conflicts_with_all = ["ports", "address"])]
    pub(super) unix: Option<PathBuf>,
    /// Address to dial and probe instead of a loopback port, such as a container's
    #[arg(long, value_name = "IP:PORT", value_parser = address)]
    address: Option<SocketAddr>,
    /// Name of the instance, as in NAME.api.default.instances.skein [default: NODE, NODE-i2, ...]
    #[arg(long, value_parser = instance_name, requires = "listen")]
    name: Option<String>,
    /// Shell command that exits with 0 while the instance is healthy; replaces the default probe
    #[arg(long, value_name = "COMMAND", requires = "followed")]
    pub(super) probe_command: Option<OsString>,
    /// Time between two runs of --probe-command
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration)]
    #[arg(requires = "probe_command")]
    pub(super) probe_interval: Duration,
    /// Do not set `http_proxy`, so that the command finds services by DNS; implied by --isolate
    #[arg(long)]
    pub(super) no_proxy_env: bool,
    /// Label of the instance, for subsets; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label, requires = "listen")]
    labels: Vec<(String, String)>,
    /// Load-balancing weight of the instance [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), requires = "listen")]
    weight: Option<u32>,
    /// Namespace of the Service [default: `default`]
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// How long to wait for the node and the service's certificate before giving up
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(super) start_timeout: Duration,
    /// How long to wait for requests in flight before signalling the command
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(super) drain_timeout: Duration,
    /// Signal that stops the command, for a restart and in place of SIGTERM
    #[arg(long, value_name = "SIGNAL", default_value = "TERM", value_parser = stop_signal)]
    pub(super) stop_signal: Signal,
    /// Working directory of the command; its links are resolved at each start [default: $PWD]
    #[arg(long, value_name = "PATH")]
    pub(super) working_dir: Option<PathBuf>,
    /// How long the command's processes may take to stop before they are killed
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(super) stop_timeout: Duration,
    /// Variables that Settings may set, such as 'APP_*,LOG_LEVEL' [default: all but those known to
    /// load code or redirect the command]
    #[arg(long, value_name = "PATTERN,...", value_delimiter = ',', value_parser = variables::pattern)]
    pub(super) settings_env: Option<Vec<String>>,
    /// Directory for the files of Settings [default: a private one, in $SKEIN_SETTINGS_DIR]
    #[arg(long, value_name = "PATH")]
    pub(super) settings_dir: Option<PathBuf>,
    /// Group that may also read the files of Settings, such as that of nginx's workers
    #[arg(long, value_name = "GROUP", value_parser = user::group, conflicts_with = "no_settings")]
    pub(super) settings_group: Option<Gid>,
    /// Shell command that must exit with 0 for new Settings before the running command gets them
    #[arg(
        long,
        value_name = "COMMAND",
        requires = "followed",
        conflicts_with = "no_settings"
    )]
    pub(super) check_command: Option<OsString>,
    /// Restart or signal the command for new Settings although it has no port, as for a worker
    #[arg(long, conflicts_with = "no_settings")]
    pub(super) follow_settings: bool,
    /// Ignore the Service's Settings
    #[arg(long, conflicts_with_all = ["settings_env", "settings_dir"])]
    pub(super) no_settings: bool,
    #[command(flatten)]
    pub(super) node: Node,
    /// Output format for errors; standard output belongs to the command
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Format,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub(super) command: Vec<OsString>,
}

/// The command line with no other command than `run`.
#[derive(Parser)]
pub(super) enum OnlyRun {
    Run(Run),
}

impl Run {
    pub(super) fn request(&self) -> Result<Open, CommandError> {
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
        Ok(Open {
            namespace: namespace.to_owned(),
            service: service.to_owned(),
            instance: self.instance()?,
            takes_settings: !self.no_settings,
            workload: self.isolate.then(|| Workload {
                id: format!("run-{:016x}", rand::random::<u64>()),
                is_resumable: false,
            }),
        })
    }

    pub(super) fn is_instance(&self) -> bool {
        !self.ports.is_empty() || self.unix.is_some() || self.address.is_some()
    }

    /// Whether it is a server or a worker, as opposed to a one-off command.
    pub(super) fn is_long_running(&self) -> bool {
        self.is_instance() || self.follow_settings
    }

    pub(super) fn switch_user(&self) -> Result<(), CommandError> {
        self.user.as_ref().map_or(Ok(()), Account::switch)?;
        // A change of credentials cancels this.
        cli_base::parent::exit_with_parent();
        Ok(())
    }

    fn instance(&self) -> Result<Option<Instance>, CommandError> {
        let mut seen = std::collections::BTreeSet::new();
        for port in &self.ports {
            if self.host_ports.contains(&HostPort::Tcp(port.number)) {
                return Err(CommandError::usage(format!(
                    "{} is both a --port and a --host-port; let the command listen on another port",
                    port.number
                )));
            }
            let key = (port.name.clone()).unwrap_or_else(|| port.number.to_string());
            if let Some(key) = seen.replace(key) {
                return Err(CommandError::usage(format!("--port {key} is given twice")));
            }
        }
        let mut ports = self.ports.clone();
        let listen = if let Some(path) = &self.unix {
            Listen::Unix(absolute(path)?)
        } else if let Some(address) = self.address {
            Listen::Address(address)
        } else if let Some(unnamed) = ports.iter().position(|port| port.name.is_none()) {
            let number = ports[unnamed].number;
            // If it were listed only with a name, it would count as offered only by that name.
            if ports.iter().filter(|port| port.number == number).count() == 1 {
                ports.remove(unnamed);
            }
            Listen::Port(number)
        } else if let Some(first) = ports.first() {
            Listen::Port(first.number)
        } else {
            return Ok(None);
        };
        Ok(Some(Instance {
            labels: self.labels.iter().cloned().collect(),
            weight: self.weight.unwrap_or(1),
            any_process: self.any_process,
            ports,
            name: self.name.clone(),
            reports_health: self.probe_command.is_some(),
            drain_timeout: Some(self.drain_timeout),
            ..Instance::new(listen)
        }))
    }
}

fn port(text: &str) -> Result<Port, &'static str> {
    let (name, number) = match text.split_once('=') {
        Some((name, number)) => (Some(name), number),
        None => (None, text),
    };
    if !name.is_none_or(|name| is_dns_label(name) && name.starts_with(char::is_alphabetic)) {
        return Err("a port's name has lower-case letters, digits and `-`, and a letter first");
    }
    let number = number.parse().ok().filter(|number: &u16| *number != 0);
    Ok(Port {
        name: name.map(str::to_owned),
        number: number.ok_or("expected a port from 1 to 65535, such as 8000 or admin=9001")?,
    })
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    let is_specific = |it: &SocketAddr| it.port() != 0 && !it.ip().is_unspecified();
    let address = text.parse().ok().filter(is_specific);
    address.ok_or("expected a specific IP address and port, such as 172.17.0.2:8000")
}

fn stop_signal(text: &str) -> Result<Signal, &'static str> {
    use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
    match format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG")).parse() {
        Ok(it @ (SIGTERM | SIGINT | SIGQUIT | SIGHUP | SIGUSR1 | SIGUSR2 | SIGWINCH)) => Ok(it),
        _ => Err("expected TERM, INT, QUIT, HUP, USR1, USR2 or WINCH"),
    }
}

fn instance_name(text: &str) -> Result<String, &'static str> {
    let name = is_dns_label(text).then(|| text.to_owned());
    name.ok_or("use at most 63 lower-case letters, digits and `-`")
}

/// The node has another working directory.
fn absolute(path: &std::path::Path) -> Result<PathBuf, CommandError> {
    let invalid = |error| CommandError::usage(format!("--unix {}: {error}", path.display()));
    let absolute = std::path::absolute(path).map_err(invalid)?;
    std::os::unix::net::SocketAddr::from_pathname(&absolute).map_err(invalid)?;
    Ok(absolute)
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
    fn the_main_port_is_the_first_without_a_name() {
        let offer = |flags: &str| {
            let instance = request(&format!("api {flags} -- a"))
                .unwrap()
                .instance
                .unwrap();
            let others: Vec<_> = instance.ports.iter().map(|port| port.number).collect();
            format!("{} {others:?}", instance.listen)
        };
        assert_eq!(offer("--port 1"), "port 1 []");
        assert_eq!(offer("--port a=1 --port 2 --port 3"), "port 2 [1, 3]");
        assert_eq!(offer("--port 1 --port a=1"), "port 1 [1, 1]");
        assert_eq!(offer("--port a=1 --port b=2"), "port 1 [1, 2]");
        assert_eq!(offer("--address 192.0.2.1:1 --port 2"), "192.0.2.1:1 [2]");
    }

    #[test]
    fn invalid_command_lines_are_refused() {
        for (line, expected) in [
            ("api", "<COMMAND>"),
            ("api --port 0 -- a", "--port"),
            ("api --host-port 25 -- a", "--isolate"),
            ("api --isolate --host-port 0 -- a", "expected a port"),
            ("api --isolate --host-port 1/sctp -- a", "expected a port"),
            ("api --isolate --host-port 53/udp -- a", "resolver"),
            ("api --isolate --port a=1 --host-port 1/tcp -- a", "both"),
            ("api --port 1 --unix s -- a", "cannot be used with"),
            ("api --port 1=2 -- a", "a letter first"),
            ("api --port a=1 --port a=2 -- a", "--port a is given twice"),
            ("api --port 1 --name a.b -- a", "lower-case"),
            ("api --address 0.0.0.0:1 -- a", "specific IP address"),
            (
                "api --isolate --address [::1]:1 -- a",
                "cannot be used with",
            ),
            ("api --probe-command true -- a", "--port"),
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
