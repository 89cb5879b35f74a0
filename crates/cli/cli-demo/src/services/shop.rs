//! The shop's processes: three nodes with the built-in CA, and a `skein run` for each instance.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;
use futures_util::future::join_all;
use mesh_identity::CredentialsDir;
use serde_json::json;
use tokio::process::Command;

use crate::layout::Layout;
use crate::ports::{FreePorts, Ports};
use crate::process::{self, Process};
use crate::steps::Steps;
use crate::traffic::body_of;

const CONFIG: &str = include_str!("../../../../../config-examples/demo-shop.yaml");
/// The address in [`CONFIG`] that each run replaces.
const EXAMPLE_BIND: &str = "\":8080\"";

/// One instance of a service.
pub(super) struct Instance {
    pub(super) service: &'static str,
    pub(super) version: &'static str,
    /// The index of its node.
    pub(super) node: usize,
    /// The URLs that it gets for each request.
    calls: &'static [&'static str],
}

const fn instance(service: &'static str, version: &'static str, node: usize) -> Instance {
    Instance {
        service,
        version,
        node,
        calls: &[],
    }
}

/// The index in [`INSTANCES`] of one that the shop can do without.
pub(super) const SPARE_INSTANCE: usize = 1;
pub(super) const INSTANCES: [Instance; 7] = [
    Instance {
        calls: &[
            "http://catalog.skein/items",
            "http://cart.skein/items",
            "http://payments.skein/cards",
        ],
        ..instance("web", "v1", 0)
    },
    instance("catalog", "v1", 1),
    instance("catalog", "v1", 2),
    instance("catalog", "v2", 0),
    instance("catalog", "v2", 2),
    Instance {
        calls: &["http://payments.skein/cards"],
        ..instance("cart", "v1", 1)
    },
    instance("payments", "v1", 2),
];

/// The running shop.
pub(super) struct Shop {
    layout: Layout,
    exe: PathBuf,
    ports: FreePorts,
    nodes: Vec<Process>,
    /// In the order of [`INSTANCES`]; `None` once stopped.
    instances: Vec<Option<Process>>,
}

impl Shop {
    pub(super) fn prepare(mut layout: Layout) -> Result<Self, CommandError> {
        layout.config = layout.dir.join("shop.yaml");
        let bind = format!("\":{}\"", layout.web_port);
        std::fs::write(&layout.config, CONFIG.replace(EXAMPLE_BIND, &bind))?;
        std::fs::write(layout.manifest_path(), format!("{:#}\n", json!(layout)))?;
        for node in &layout.nodes {
            std::fs::create_dir_all(layout.dir.join(&node.name))?;
        }
        Ok(Self {
            layout,
            exe: process::current_binary()?,
            ports: FreePorts::new(Ports::Any),
            nodes: Vec::new(),
            instances: Vec::new(),
        })
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(super) fn exe(&self) -> &Path {
        &self.exe
    }

    pub(super) fn data_dir(&self, node: usize) -> PathBuf {
        let name = &self.layout.nodes[node].name;
        self.layout.dir.join(name).join("data")
    }

    /// The node's service socket. It is abstract, because a path may be too long for a socket.
    pub(super) fn socket(&self, node: usize) -> String {
        let name = &self.layout.nodes[node].name;
        format!("@skein-demo-{}-{name}", std::process::id())
    }

    /// The process id of an instance's `skein run`.
    pub(super) fn pid(&self, instance: usize) -> Option<u32> {
        self.instances.get(instance)?.as_ref().map(Process::pid)
    }

    /// Starts the nodes and the services, and waits until the shop works.
    pub(super) async fn start(&mut self, steps: &mut Steps<'_, '_>) -> Result<(), CommandError> {
        let started = self.start_all(steps).await;
        started.map_err(|error| self.crashed().unwrap_or(error))
    }

    async fn start_all(&mut self, steps: &mut Steps<'_, '_>) -> Result<(), CommandError> {
        self.start_node(0, &["init", "--new-mesh", "--trust-domain", "demo"])?;
        for node in 1..self.layout.nodes.len() {
            self.join(node, steps).await?;
        }
        let config = self.layout.config.display().to_string();
        let apply = ["apply", "--wait", "-f", &config];
        let step = "the shop's config is applied on all nodes";
        self.retry(&apply, step, steps).await?;
        for index in 0..INSTANCES.len() {
            let process = self.start_instance(index)?;
            self.instances.push(Some(process));
        }
        // The instances that have responded, and the nodes whose listeners have reached one.
        let (mut seen, mut edges) = (BTreeSet::new(), BTreeSet::new());
        let nodes = self.layout.nodes.len();
        let all_respond = async || {
            let pages = join_all((0..nodes).map(|node| self.page(node))).await;
            for (node, page) in pages.iter().enumerate() {
                let found = (0..INSTANCES.len()).filter(|it| page.contains(&self.title(*it)));
                for instance in found {
                    seen.insert(instance);
                    edges.insert(node);
                }
            }
            seen.len() == INSTANCES.len() && edges.len() == nodes
        };
        steps
            .until("four services call each other", all_respond)
            .await
    }

    /// How an instance names itself in its responses.
    pub(super) fn title(&self, index: usize) -> String {
        let instance = &INSTANCES[index];
        let node = &self.layout.nodes[instance.node].name;
        format!("{} {} on {node}", instance.service, instance.version)
    }

    /// Starts a server, with a new token unless an earlier run in this directory enrolled it.
    async fn join(&mut self, node: usize, steps: &mut Steps<'_, '_>) -> Result<(), CommandError> {
        let token_file = self.data_dir(node).with_file_name("token");
        let is_new = !CredentialsDir::of_node(&self.data_dir(node)).is_set_up();
        let name = self.layout.nodes[node].name.clone();
        if is_new {
            let create = ["token", "create", "--role", "server"];
            let step = format!("{name} has a token");
            let token = self.retry(&create, &step, steps).await?;
            process::write_private(&token_file, &token)?;
        }
        let file = token_file.display().to_string();
        self.start_node(node, &["join", "--timeout", "60s", "--token-file", &file])?;
        if is_new {
            let is_voter = async || {
                let listed = self.client(&["members", "-o", "json"]).await;
                let listed = serde_json::from_str(&listed.unwrap_or_default());
                let listed: serde_json::Value = listed.unwrap_or_default();
                let mut members = listed["members"].as_array().into_iter().flatten();
                members.any(|member| member["name"] == name && member["role"] != "learner")
            };
            steps.until(&format!("{name} has joined"), is_voter).await?;
        }
        Ok(())
    }

    fn start_node(&mut self, index: usize, subcommand: &[&str]) -> Result<(), CommandError> {
        let (socket, data_dir) = (self.socket(index), self.data_dir(index));
        let node = &self.layout.nodes[index];
        let service_port = self.ports.port(&[node.proxy_ip], 0)?;
        // Each node of each demo on this machine needs a range of its own.
        let [high, low] = service_port.to_be_bytes();
        let range = format!("127.{}.{low}.0/24", high | 0x80);
        let mut command = Command::new(&self.exe);
        command.args(subcommand).arg("--data-dir").arg(data_dir);
        for (flag, value) in [
            ("--name", node.name.clone()),
            ("--advertise", node.proxy_ip.to_string()),
            ("--proxy-ip", node.proxy_ip.to_string()),
            ("--client-addr", node.client.to_string()),
            ("--peer-addr", node.peer.to_string()),
            ("--gossip-addr", node.gossip.to_string()),
            ("--admin-addr", node.admin.to_string()),
            (
                "--service-bind",
                SocketAddr::new(node.proxy_ip, service_port).to_string(),
            ),
            ("--service-range", range),
            ("--service-dns", "off".to_owned()),
            ("--service-socket", socket),
            ("--workers", "1".to_owned()),
        ] {
            command.args([flag, &value]);
        }
        self.nodes.push(Process::start_logged(command, &node.log)?);
        Ok(())
    }

    fn start_instance(&mut self, index: usize) -> Result<Process, CommandError> {
        let Instance {
            service,
            version,
            node,
            calls,
        } = INSTANCES[index];
        let ip = Ipv4Addr::LOCALHOST;
        let port = self.ports.port(&[ip.into()], 0)?;
        let mut command = Command::new(&self.exe);
        command.args(["run", service, "--socket", &self.socket(node)]);
        command.args(["--port", &port.to_string()]);
        command.args(["--label", &format!("version={version}"), "--"]);
        command.arg(&self.exe).arg("upstream");
        command.args(["--name", &self.title(index)]);
        command.args(["--listen", &format!("{ip}:{port}")]);
        command.args(calls.iter().flat_map(|url| ["--call", *url]));
        Ok(Process::start_logged(command, &self.instance_log(index))?)
    }

    fn instance_log(&self, index: usize) -> PathBuf {
        let instance = &INSTANCES[index];
        let file = format!("{}-{}.log", instance.service, instance.version);
        self.data_dir(instance.node).with_file_name(file)
    }

    /// Runs a command with the first node's credentials, whatever the user's environment names.
    /// Returns its standard output, or its standard error if it fails.
    pub(super) async fn client(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(&self.exe);
        command.env_clear().env("SKEIN_DATA_DIR", self.data_dir(0));
        let output = command.args(arguments).kill_on_drop(true).output().await;
        let output = output.map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    }

    /// Runs a command until it succeeds, and returns its output.
    async fn retry(
        &self,
        arguments: &[&str],
        step: &str,
        steps: &mut Steps<'_, '_>,
    ) -> Result<String, CommandError> {
        let mut last = Ok(String::new());
        let succeeds = async || {
            last = self.client(arguments).await;
            last.is_ok()
        };
        let waited = steps.until(step, succeeds).await;
        let failed = |error| CommandError::failed(format!("skein {}: {error}", arguments[0]));
        last.map_err(failed).and_then(|text| waited.map(|()| text))
    }

    /// The shop's front page through the listener of `node`, or the reason why there is none.
    pub(super) async fn page(&self, node: usize) -> String {
        match body_of(self.layout.web(node), "/").await {
            Ok(body) => String::from_utf8_lossy(&body).into_owned(),
            Err(error) => error,
        }
    }

    /// Returns an error with the end of the log, if a process has exited.
    fn crashed(&mut self) -> Option<CommandError> {
        let logs: Vec<_> = (0..INSTANCES.len())
            .map(|it| self.instance_log(it))
            .collect();
        let nodes = self.nodes.iter_mut().zip(&self.layout.nodes);
        let nodes = nodes.map(|(process, node)| (process, &node.log));
        let instances = self.instances.iter_mut().zip(&logs);
        let instances = instances.filter_map(|(process, log)| Some((process.as_mut()?, log)));
        let mut all = nodes.chain(instances);
        all.find_map(|(process, log)| process.crash("a process of the demo", log))
    }

    /// Hands over an instance's process, for the caller to stop.
    pub(super) fn take_instance(&mut self, index: usize) -> Option<Process> {
        self.instances.get_mut(index)?.take()
    }

    /// Stops the services first, because they drain through their nodes.
    pub(super) async fn stop(self) -> Result<(), CommandError> {
        let instances = self.instances.into_iter().flatten().collect();
        for group in [instances, self.nodes] {
            for stopped in join_all(group.into_iter().map(Process::stop)).await {
                stopped?;
            }
        }
        Ok(())
    }
}
