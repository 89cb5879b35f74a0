//! `skein run`: runs a command as a service.
//!
//! One of these processes stays beside every service, so it is kept small: its work is on one
//! thread, and no service call passes through it.

pub(crate) mod child;
mod environment;
pub(crate) mod exec;
mod exposure;
mod flags;
mod isolation;
mod orphans;
mod pipes;
mod probe;
mod processes;
mod progress;
mod release;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod signals;
mod supervisor;
mod user;
mod wrapper;

use std::cell::RefCell;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::rc::Rc;

use clap::Parser;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use proxy_config::DEFAULT_NAMESPACE;
use proxy_config::compiled::SERVICE_DOMAIN;
use service_local::ProcessTree;
use service_local::protocol::Open;
use tokio::time::timeout;

use self::exec::Launcher;
use self::flags::OnlyRun;
pub use self::flags::Run;
use self::isolation::Isolation;
use self::progress::Progress;
use self::session::{Accepted, Identity, Session};
use self::settings::directory::{Directory, Readers};
use self::settings::{Follower, Subject, Target};
use self::signals::{Signals, interrupted};
use self::supervisor::Supervisor;
use self::user::Account;

const ROOT_WARNING: &str = "the command runs as root and takes Settings, whose writers may \
    thereby control this machine; pass --user, --settings-env or --no-settings";
const ROOT_REFUSAL: &str = "the command runs as root, so the writers of its namespace could control \
    this machine through Settings; pass --user, --settings-env or --no-settings";

/// Runs a valid `skein run`, or a child of it, without building the parser of all other commands,
/// whose memory would stay resident. Returns `None` for any other command line.
pub fn dispatch(arguments: &[OsString]) -> Option<ExitCode> {
    match arguments {
        [name, rest @ ..] if name == exec::PROGRAM_NAME => exec::run(rest),
        [name, rest @ ..] if name == orphans::PROGRAM_NAME => orphans::run(rest),
        [_, command, ..] if command == "run" => {
            let OnlyRun::Run(run) = OnlyRun::try_parse_from(arguments).ok()?;
            Some(run.run())
        }
        _ => service_netns::create::run_helper(arguments)
            .map(|result| result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)),
    }
}

impl Run {
    /// Runs the command and returns its exit code.
    pub fn run(self) -> ExitCode {
        cli_base::parent::exit_with_parent();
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
        let mut node = self.node.clone();
        let (isolation, identity) = if self.isolate {
            let domain = format!("{}.{SERVICE_DOMAIN}", open.namespace);
            let (isolation, attachment) = isolation::set_up(self, domain, &mut node).await?;
            (Some(isolation), Identity::Namespace(Box::new(attachment)))
        } else {
            self.switch_user()?;
            (None, Identity::Descendants(tree))
        };
        let session = Session::new(node, open.clone(), identity);
        let output = Output::standard(self.output);
        let mut progress = Progress::new(session, open.service.clone(), output);
        // The writers of `default` are administrators, but those of another namespace may be a team.
        let is_exposed = nix::unistd::geteuid().is_root() && self.settings_env.is_none();
        let refuses_settings = is_exposed && open.namespace != DEFAULT_NAMESPACE;
        progress.settings_warning = (is_exposed && !refuses_settings).then_some(ROOT_WARNING);
        let (accepted, first) = progress.start(self.start_timeout).await?;

        let mut variables = self.variables(&open, &accepted, &mut progress);
        let signals = Signals::intercept(is_instance).map_err(failed_to_start)?;
        let directory = self.settings_directory()?;
        variables.extend(
            directory
                .as_ref()
                .map(|it| ("SKEIN_SETTINGS_DIR", it.path().into())),
        );
        let target = self.target(directory, refuses_settings.then_some(ROOT_REFUSAL));
        let mut settings = Follower::new(target, first, None);
        if let Some(failure) = settings.failure().filter(|_| settings.machine.is_refused()) {
            settings.report(&mut progress.session);
            progress.session.close();
            return Err(CommandError::new(ErrorKind::Refused, failure));
        }
        let launcher = Launcher {
            variables,
            namespace: isolation.as_ref().map(|it| it.namespace.clone()),
            settings: settings.variables(),
            directory: None,
            open_files: self
                .isolate
                .then(isolation::raise_descriptor_limit)
                .flatten(),
        };
        let supervisor = Supervisor::start(self, &mut progress, &signals, &mut settings, launcher)
            .map_err(failed_to_start)?;
        if !is_instance {
            lifecycle::supervisor::ready();
        }
        let status = Box::pin(supervisor.wait()).await;
        match isolation {
            Some(isolation) => self.finish(isolation, progress, &signals).await,
            None => progress.close().await,
        }
        status
    }

    fn target(&self, directory: Option<Directory>, refusal: Option<&'static str>) -> Target {
        Target {
            subject: Subject {
                is_instance: self.is_instance(),
                is_container: false,
                has_probe: self.probe_command.is_some(),
                has_check: self.check_command.is_some(),
            },
            directory: directory.map(|it| Rc::new(RefCell::new(it))),
            refusal,
            allowed_variables: self.settings_env.clone(),
            is_one_off: !self.is_long_running(),
            stop_time: self.drain_timeout.saturating_add(self.stop_timeout),
        }
    }

    /// It exists even without Settings, because a running command could not learn of it later.
    fn settings_directory(&self) -> Result<Option<Directory>, CommandError> {
        let mut directory = match &self.settings_dir {
            Some(path) => Directory::open(path, Readers::Command)
                .map(Some)
                .map_err(|error| {
                    CommandError::failed(format!("--settings-dir {}: {error}", path.display()))
                }),
            None if self.no_settings => Ok(None),
            None => Ok(Directory::temporary()),
        }?;
        if let Some((directory, group)) = directory.as_mut().zip(self.settings_group) {
            directory
                .share_with(group)
                .map_err(|error| CommandError::failed(format!("--settings-group: {error}")))?;
        }
        Ok(directory)
    }

    /// The command's variables. Warns of the traffic that they misdirect.
    fn variables(
        &self,
        open: &Open,
        accepted: &Accepted,
        progress: &mut Progress,
    ) -> Vec<(&'static str, OsString)> {
        let Open {
            namespace, service, ..
        } = open;
        let current = |name: &str| std::env::var(name).ok();
        let keys_host = Vec::from_iter(accepted.keys.iter().map(|it| it.endpoint.ip().to_string()));
        let mut variables = match accepted.proxy {
            Some(proxy) if !self.no_proxy_env => {
                if let Some(conflict) = environment::conflict(proxy, current) {
                    progress.warn(&conflict);
                    let problem = format!("`skein run {namespace}/{service}`: {conflict}");
                    progress.session.set_problem(problem);
                }
                let hosts = [environment::own_hosts(), keys_host].concat();
                environment::variables(proxy, &hosts, current)
            }
            Some(_) => environment::exceptions(&keys_host, current),
            None => {
                let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
                let host = host.trim().to_ascii_lowercase();
                if host != *service && accepted.short_names.contains(&host) {
                    progress.warn(&format!(
                        "`{host}` is this machine's host name, so it leads to the command itself; \
                         call that Service by its .{SERVICE_DOMAIN} name"
                    ));
                }
                if let Some(warning) = environment::loopback_proxy(&self.host_ports, current) {
                    progress.warn(&warning);
                }
                let hosts = [environment::inside_hosts(&accepted.short_names), keys_host].concat();
                environment::exceptions(&hosts, current)
            }
        };
        if let Some(keys) = &accepted.keys {
            variables.extend(environment::for_keys(keys, current));
        }
        // It overrides the search list of resolv.conf.
        if let Some(list) = current("LOCALDOMAIN").filter(|_| self.isolate) {
            variables.push((
                "LOCALDOMAIN",
                format!("{namespace}.{SERVICE_DOMAIN} {list}"),
            ));
        }
        if let Some(name) = open.instance.as_ref().and_then(|it| it.name.as_ref()) {
            let host = format!("{name}.{service}.{namespace}.instances.{SERVICE_DOMAIN}");
            variables.push(("SKEIN_INSTANCE_HOST", host));
        }
        let variables = variables
            .into_iter()
            .map(|(name, value)| (name, value.into()));
        variables
            .chain(self.user.iter().flat_map(Account::variables))
            .collect()
    }

    /// Ends what else has entered the namespace of an isolated command, and delivers what it sent.
    async fn finish(&self, isolation: Isolation, mut progress: Progress, signals: &Signals) {
        progress.session.drain();
        tokio::select! {
            () = isolation.reaper.finish() => {}
            () = interrupted(signals) => {}
            () = async { loop { progress.session.next().await; } } => {}
        }
        let is_delivered = tokio::select! {
            biased;
            flushed = timeout(self.drain_timeout, progress.flush()) => flushed.is_ok(),
            () = interrupted(signals) => false,
        };
        if !is_delivered {
            progress.warn(
                "some of what the command sent may be lost: the node or an outside host has not \
                 accepted it",
            );
        }
        progress.session.close();
        telemetry::flush_log();
    }
}

pub(crate) fn failed_to_start(error: std::io::Error) -> CommandError {
    CommandError::failed(format!("failed to start the command: {error}"))
}

/// Ends this process as the command ended. Shells and systemd treat death by SIGINT or SIGTERM
/// differently from any exit code.
pub(crate) fn exit_like(status: ExitStatus) -> ExitCode {
    if let Some(signal) = status.signal() {
        signals::die_of(signal);
    }
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from)
}
