//! The running demo: its processes, and the requests that drive and inspect the mesh.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use cli_base::client::options::Options;
use cli_base::client::session::Session;
use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::Format;
use control_api::v1;
use model::Version;
use serde_json::{Value, json};
use store_api::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use store_client::{Client, ClientOptions};

use super::layout::Layout;
use super::process::{self, Process};
use super::{keys, writer};

/// Timeout of one request to the mesh; long enough for a leader election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The demo's processes and the sessions to reach them.
pub(crate) struct Deployment {
    layout: Layout,
    exe: PathBuf,
    nodes: Vec<Option<Process>>,
    upstreams: Vec<Option<Process>>,
    /// `skein ui`, which runs only on a terminal.
    dashboard: Option<Process>,
    /// A session that fails over between all nodes.
    mesh: Session,
    /// One session per node.
    per_node: Vec<Session>,
}

impl Deployment {
    /// Writes the node config files, the gossip key and the resources. Starts nothing.
    pub(crate) fn prepare(layout: Layout) -> Result<Self, CommandError> {
        let exe = process::current_binary()?;
        for node in &layout.nodes {
            let directory = node.bootstrap.parent().unwrap_or(&layout.dir);
            std::fs::create_dir_all(directory).map_err(|error| write_error(directory, &error))?;
            write(&node.bootstrap, &layout.bootstrap(node))?;
        }
        if !layout.gossip_key().exists() {
            cli_trust::keygen::write_new_key(&layout.gossip_key())?;
        }
        write(&layout.config, &layout.quickstart())?;
        let mesh = session(layout.endpoints())?;
        let each = layout
            .endpoints()
            .into_iter()
            .map(|endpoint| session(vec![endpoint]));
        let each = each.collect::<Result<_, _>>()?;
        let nodes = layout.nodes.iter().map(|_| None).collect();
        let upstreams = layout.upstreams.iter().map(|_| None).collect();
        Ok(Self {
            layout,
            exe,
            nodes,
            upstreams,
            dashboard: None,
            mesh,
            per_node: each,
        })
    }

    /// The directories and addresses in use.
    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Starts the upstreams and the nodes, and writes `demo.json`.
    pub(crate) fn start_all(&mut self) -> Result<(), CommandError> {
        for upstream in 0..self.upstreams.len() {
            self.start_upstream(upstream)?;
        }
        for node in 0..self.nodes.len() {
            self.start_node(node)?;
        }
        Ok(())
    }

    /// Starts one node.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<(), CommandError> {
        self.nodes[node] = Some(process::start_node(&self.exe, &self.layout.nodes[node])?);
        self.write_manifest()
    }

    /// Starts one upstream.
    pub(crate) fn start_upstream(&mut self, upstream: usize) -> Result<(), CommandError> {
        let layout = &self.layout.upstreams[upstream];
        self.upstreams[upstream] = Some(process::start_upstream(&self.exe, layout)?);
        self.write_manifest()
    }

    /// Starts `skein ui` for all nodes, and returns its URL. That has a token, so it must not be
    /// written to a file.
    pub(crate) async fn start_dashboard(&mut self) -> Result<String, CommandError> {
        let (mut command, log) = (self.command(), self.layout.dir.join("ui.log"));
        command.args(["ui", "--no-open", "--edit"]);
        let dashboard = self.dashboard.insert(Process::start_piped(command, &log)?);
        dashboard.first_line().await.ok_or_else(|| {
            let log = std::fs::read_to_string(&log).unwrap_or_default();
            let cause = log.lines().last().unwrap_or_default();
            CommandError::failed(format!("failed to start the dashboard: {cause}"))
        })
    }

    /// Whether `skein ui` is running.
    pub(crate) fn has_dashboard(&mut self) -> bool {
        (self.dashboard.as_mut()).is_some_and(|process| process.exit_status().is_none())
    }

    /// If the process of `node` has exited, forgets it and returns its status.
    pub(crate) fn reap_node(&mut self, node: usize) -> Result<Option<ExitStatus>, CommandError> {
        let status = self.nodes[node].as_mut().and_then(Process::exit_status);
        if status.is_some() {
            self.nodes[node] = None;
            self.write_manifest()?;
        }
        Ok(status)
    }

    /// Sends SIGKILL to one node.
    pub(crate) async fn kill_node(&mut self, node: usize) -> Result<(), CommandError> {
        if let Some(process) = &mut self.nodes[node] {
            process.kill().await?;
        }
        self.nodes[node] = None;
        self.write_manifest()
    }

    /// Sends SIGKILL to one upstream.
    pub(crate) async fn kill_upstream(&mut self, upstream: usize) -> Result<(), CommandError> {
        if let Some(process) = &mut self.upstreams[upstream] {
            process.kill().await?;
        }
        self.upstreams[upstream] = None;
        self.write_manifest()
    }

    /// Stops all running processes, each before those that it connects to.
    pub(crate) async fn stop(self) -> Result<(), CommandError> {
        if let Some(dashboard) = self.dashboard {
            dashboard.stop().await?;
        }
        let nodes = self.nodes.into_iter().flatten().map(Process::stop);
        for stopped in futures_util::future::join_all(nodes).await {
            stopped?;
        }
        for upstream in self.upstreams.into_iter().flatten() {
            upstream.stop().await?;
        }
        Ok(())
    }

    /// The process ids of the nodes.
    pub(crate) fn pids(&self) -> Vec<Option<u32>> {
        self.nodes
            .iter()
            .map(|node| node.as_ref().map(Process::pid))
            .collect()
    }

    /// Returns an error with the end of the log, if a node has exited unexpectedly.
    pub(crate) fn crashed_node(&mut self) -> Option<CommandError> {
        self.nodes
            .iter_mut()
            .zip(&self.layout.nodes)
            .find_map(|(process, node)| {
                let name = format!("node {}", node.name);
                process.as_mut()?.crash(&name, &node.log)
            })
    }

    /// Writes every address and process id to `demo.json`.
    fn write_manifest(&self) -> Result<(), CommandError> {
        let pid = |process: &Option<Process>| process.as_ref().map(Process::pid);
        let mut all = json!(self.layout);
        all["pid"] = json!(std::process::id());
        all["endpoints"] = json!(self.layout.endpoints());
        for (index, process) in self.nodes.iter().enumerate() {
            all["nodes"][index]["pid"] = json!(pid(process));
            all["nodes"][index]["web"] = json!(self.layout.web(index));
        }
        for (index, process) in self.upstreams.iter().enumerate() {
            all["upstreams"][index]["pid"] = json!(pid(process));
        }
        let path = self.layout.manifest_path();
        atomic_file::replace_unsynced(&path, format!("{all:#}\n").as_bytes())
            .map_err(|error| write_error(&path, &error))
    }
}

/// Requests to the mesh.
impl Deployment {
    /// The HTTP listener address of every node.
    pub(crate) fn web_addresses(&self) -> Vec<SocketAddr> {
        (0..self.layout.nodes.len())
            .map(|node| self.layout.web(node))
            .collect()
    }

    /// A store client that fails over between all nodes.
    pub(crate) fn client(&self) -> Result<Client, CommandError> {
        let options = ClientOptions {
            deadline: REQUEST_TIMEOUT,
            ..ClientOptions::default()
        };
        Ok(Client::new(self.layout.endpoints(), options)?)
    }

    /// Whether all nodes belong to the same mesh, it has a quorum, and its cluster version allows
    /// the filters of the quickstart.
    pub(crate) async fn is_formed(&self) -> bool {
        let mut meshes = Vec::new();
        for session in &self.per_node {
            match session.status().await {
                Ok(status)
                    if status.has_quorum
                        && status.nodes.len() == self.nodes.len()
                        && status.cluster_version == Version::CURRENT.to_string() =>
                {
                    meshes.push(status.mesh_id);
                }
                _ => return false,
            }
        }
        meshes.dedup();
        meshes.len() == 1 && meshes[0] != 0
    }

    /// Whether every running node sees `count` live nodes, all SYNCED at the same config revision.
    pub(crate) async fn is_synced(&self, count: usize) -> bool {
        let mut seen = 0;
        for (session, _) in self
            .per_node
            .iter()
            .zip(&self.nodes)
            .filter(|(_, node)| node.is_some())
        {
            let Ok(status) = session.status().await else {
                return false;
            };
            let live: Vec<_> = (status.nodes.iter())
                .filter(|node| node.state() != v1::ConfigState::Down)
                .collect();
            let all_synced = live.iter().all(|node| {
                node.state() == v1::ConfigState::Synced
                    && node.config_revision == status.config_revision
            });
            if live.len() != count || !all_synced || status.config_revision == 0 {
                return false;
            }
            seen += 1;
        }
        seen == count
    }

    /// Whether every running node reports the node `name` as DOWN.
    pub(crate) async fn is_down(&self, name: &str) -> bool {
        for (session, _) in self
            .per_node
            .iter()
            .zip(&self.nodes)
            .filter(|(_, node)| node.is_some())
        {
            let Ok(status) = session.status().await else {
                return false;
            };
            let node = status.nodes.iter().find(|node| node.name == name);
            if node.is_none_or(|node| node.state() != v1::ConfigState::Down) {
                return false;
            }
        }
        true
    }

    /// The index of the leader.
    pub(crate) async fn leader(&self) -> Result<usize, CommandError> {
        let status = self.mesh.status().await?;
        let index = self
            .layout
            .nodes
            .iter()
            .position(|node| node.name == status.leader);
        index.ok_or_else(|| CommandError::failed("the mesh has no leader"))
    }

    /// Whether every node considers this upstream unhealthy.
    pub(crate) async fn unhealthy_everywhere(&self, upstream: usize) -> bool {
        let address = self.layout.upstreams[upstream].address.to_string();
        for session in &self.per_node {
            let request = v1::ExplainRequest {
                url: "/".to_owned(),
                host: "demo.local".to_owned(),
                ..v1::ExplainRequest::default()
            };
            let Ok(response) = session.explain(None, request).await else {
                return false;
            };
            let Ok(explanation) = serde_json::from_slice(&response.json) else {
                return false;
            };
            if !is_unhealthy(&explanation, &address) {
                return false;
            }
        }
        true
    }

    /// Deletes the keys of an earlier run in the same directory, which could mask a lost write.
    pub(crate) async fn delete_writes(&self) -> Result<(), CommandError> {
        let RangeRequest { key, range_end, .. } = writer::all_keys();
        let request = DeleteRangeRequest {
            key,
            range_end,
            ..DeleteRangeRequest::default()
        };
        self.mesh.store().delete_range(request).await?;
        Ok(())
    }

    /// Returns the acknowledged keys that are missing on any node.
    pub(crate) async fn missing_writes(
        &self,
        keys: &[String],
    ) -> Result<Vec<String>, CommandError> {
        let mut missing = Vec::new();
        for session in &self.per_node {
            let request = RangeRequest {
                serializable: true,
                keys_only: true,
                ..writer::all_keys()
            };
            let found = session.store().range(request).await?;
            let found: std::collections::HashSet<_> =
                found.kvs.iter().map(|kv| kv.key.clone()).collect();
            missing.extend(
                keys.iter()
                    .filter(|key| !found.contains(key.as_bytes()))
                    .cloned(),
            );
        }
        Ok(missing)
    }

    /// Applies the quickstart example, and the policy of the sample keys.
    pub(crate) async fn apply_quickstart(&self) -> Result<(), CommandError> {
        let text = format!("{}---\n{}", self.layout.quickstart(), keys::POLICY);
        self.apply(&text).await
    }

    /// Splits the traffic between the two upstreams' clusters.
    pub(crate) async fn apply_split(&self, blue: u32, green: u32) -> Result<(), CommandError> {
        self.apply(&format!(
            "{HOST}  - to: {{ blue: {blue}, green: {green} }}\n{RETRY}"
        ))
        .await
    }

    /// Sends all traffic to one cluster that has both upstreams.
    pub(crate) async fn apply_one_cluster(&self) -> Result<(), CommandError> {
        let [blue, green] = [0, 1].map(|index: usize| self.layout.upstreams[index].address);
        self.apply(&format!(
            "kind: Cluster\nname: both\nendpoints: [\"{blue}\", \"{green}\"]\n\
             probe: {{ http: /healthz, every: 500ms }}\n---\n{HOST}  - to: both\n{RETRY}"
        ))
        .await
    }

    /// Runs `skein apply --rollout` as the user would, and returns when the roll-out has ended.
    pub(crate) async fn roll_out(&self, file: &Path) -> Result<std::process::Output, CommandError> {
        let mut command = self.command();
        command.args(["apply", "--rollout", "-f"]).arg(file);
        Ok(command.kill_on_drop(true).output().await?)
    }

    /// A client command for this mesh, whatever the user's environment names.
    fn command(&self) -> tokio::process::Command {
        let endpoints = self.layout.endpoint_urls();
        let mut command = tokio::process::Command::new(&self.exe);
        command.env_clear().env("SKEIN_ENDPOINTS", endpoints);
        command
    }

    async fn apply(&self, text: &str) -> Result<(), CommandError> {
        let resources = proxy_config::parse_documents("demo", text).map_err(|diagnostics| {
            CommandError::refused(diagnostics.iter().map(DiagnosticLine::from).collect())
        })?;
        let documents = resources.iter().map(|resource| v1::Document {
            source: "demo".to_owned(),
            json: resource.canonical_json().into(),
        });
        let request = v1::ApplyRequest {
            documents: documents.collect(),
            ..v1::ApplyRequest::default()
        };
        self.mesh.apply(request).await.map(|_| ())
    }
}

/// The virtual host of the smoke test, without its routes.
const HOST: &str = "kind: VirtualHost\nname: shop\nlisteners: [web]\ndomains: [\"*\"]\nroutes:\n";
/// The retry policy of every route in the smoke test.
const RETRY: &str = "    retry: { when: [connect-failure, reset], times: 2 }\n";

/// A session without credentials, whatever the user's environment names.
pub(crate) fn session(endpoints: Vec<String>) -> Result<Session, CommandError> {
    Session::open(&Options {
        cacert: None,
        cert: None,
        key: None,
        endpoints,
        context: None,
        data_dir: None,
        namespace: None,
        output: Format::Text,
        timeout: REQUEST_TIMEOUT,
        user: None,
        password: None,
        password_file: None,
    })
}

fn is_unhealthy(explanation: &Value, address: &str) -> bool {
    match explanation {
        Value::Object(fields) => {
            let here = fields.get("address").is_some_and(|value| value == address)
                && fields
                    .get("health")
                    .is_some_and(|health| health["verdict"] == "unhealthy");
            here || fields.values().any(|value| is_unhealthy(value, address))
        }
        Value::Array(items) => items.iter().any(|item| is_unhealthy(item, address)),
        _ => false,
    }
}

/// Writes a file in the demo's directory.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), CommandError> {
    std::fs::write(path, text).map_err(|error| write_error(path, &error))
}

fn write_error(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::failed(format!(
        "failed to write {}: {error}; choose another --dir",
        path.display()
    ))
}
