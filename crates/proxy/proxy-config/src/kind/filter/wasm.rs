//! The settings of the `wasm` filter.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use proxy_syntax::decode::any_value;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::FilterSettings;
use crate::kind::Kind;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::plugin::{Plugin, PluginSpec};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::{DEFAULT_NAMESPACE, Reference, ResourceName};
use crate::value::units::{Size, Time};

const DEFAULT_CPU_LIMIT: Duration = Duration::from_secs(10);
/// The least time that `fuel` grants. Any callback may have to run a garbage collection.
const FUEL_TIME_MIN: Duration = Duration::from_secs(1);
const DEFAULT_MEMORY: Size = Size(256 << 20);
const DEFAULT_BUFFERED_BODY: Size = Size(1 << 20);
/// The highest value of `memory`, in bytes.
pub const MEMORY_BYTES_MAX: u64 = 1 << 30;
const CLUSTERS_MAX: usize = 64;
const VARIABLES_MAX: usize = 256;

/// Runs a proxy-wasm plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WasmSpec {
    /// The Plugin to run, as added with `skein plugin add`.
    pub plugin: Reference,
    /// The plugin's configuration. A string is passed as it is, and any other value as JSON.
    ///
    /// Default: empty.
    #[serde(default, deserialize_with = "any_value")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Value>,
    /// The configuration for `proxy_on_vm_start`, in the same form as `config`.
    ///
    /// Default: empty.
    #[serde(default, deserialize_with = "any_value")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vm_config: Option<Value>,
    /// Selects the root context, in a module that registers its contexts by name.
    ///
    /// Default: empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_id: Option<String>,
    /// The plugin's environment variables. It never sees those of the node.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// The clusters that the plugin may send HTTP calls to. `[]` allows none.
    ///
    /// Default: every cluster in the namespace of this resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clusters: Option<Vec<Reference>>,
    /// The CPU time that one callback may use: 10ms to 1m. Starting the plugin may take three times
    /// as long, but at least 1s and at most 1m.
    ///
    /// Default: 10s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_limit: Option<Time>,
    /// The CPU limit in microseconds, if `cpu_limit` is not set: 10000 to 1000000000. Less than a
    /// second counts as 1s, and more than ten seconds as 10s.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fuel: Option<u64>,
    /// The limit for the memory of each instance of the plugin: 64KiB to 1GiB.
    ///
    /// Default: 256MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Size>,
    /// How much of a body is buffered while the plugin pauses it: 1KiB to 256MiB. A longer request
    /// gets a 413, and a longer response is aborted.
    ///
    /// Default: 1MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_buffered_body: Option<Size>,
    /// Passes the body to the plugin while it pauses the headers, so that it can edit them once it has
    /// seen the body. This is Envoy's `allow_on_headers_stop_iteration`.
    ///
    /// Default: false; pausing the headers also holds back the body.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pause_headers_only: bool,
    /// Lets a request continue without the plugin if the plugin traps or exceeds a limit.
    ///
    /// Default: false; the request gets a 503.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fail_open: bool,
}

impl FilterSettings for WasmSpec {
    type Compiled = Wasm;

    fn validate(&self, at: Validator<'_>) {
        let cpu_limits = Time(Duration::from_millis(10))..=Time(Duration::from_secs(60));
        at.field("cpu_limit").in_range(self.cpu_limit, cpu_limits);
        at.field("fuel").in_range(self.fuel, 10_000..=1_000_000_000);
        at.field("memory")
            .in_range(self.memory, Size(64 << 10)..=Size(MEMORY_BYTES_MAX));
        at.field("max_buffered_body")
            .in_range(self.max_buffered_body, Size(1 << 10)..=Size(256 << 20));
        if let Some(clusters) = &self.clusters {
            let at = at.field("clusters");
            at.max_entries(clusters.len(), CLUSTERS_MAX, "remove some clusters");
            at.unique(clusters);
        }
        let at = at.field("environment");
        let remedy = "move some settings to `config`";
        at.max_entries(self.environment.len(), VARIABLES_MAX, remedy);
        for (name, value) in &self.environment {
            at.reject_if(
                name.is_empty() || name.contains(['=', '\0']),
                format_args!("{name:?} is not a variable name; use a name such as LOG_LEVEL"),
            );
            at.reject_if(
                value.contains('\0'),
                format_args!("the value of {name:?} has a NUL character; remove it"),
            );
        }
    }

    fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
        let field = format!("{path}.plugin");
        let mut all = vec![Dependency::new(
            Kind::Plugin,
            &self.plugin,
            namespace,
            field,
        )];
        for (index, cluster) in self.clusters.iter().flatten().enumerate() {
            let field = format!("{path}.clusters[{index}]");
            all.push(Dependency::new(Kind::Cluster, cluster, namespace, field));
        }
        all
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Wasm> {
        let namespace = context.resource.namespace();
        let resolve = |cluster: &Reference| {
            let is_usable = context.withdrawn(Kind::Cluster, cluster).is_none();
            is_usable.then(|| cluster.resolve(namespace))
        };
        let buffered_body = self.max_buffered_body.unwrap_or(DEFAULT_BUFFERED_BODY);
        let settings = WasmSettings {
            config: config_text(self.config.as_ref()),
            vm_config: config_text(self.vm_config.as_ref()),
            root_id: self.root_id.clone().unwrap_or_default(),
            environment: self.environment.clone(),
            cpu_limit: match (self.cpu_limit, self.fuel) {
                (Some(limit), _) => limit.0,
                (None, Some(fuel)) => {
                    Duration::from_micros(fuel).clamp(FUEL_TIME_MIN, DEFAULT_CPU_LIMIT)
                }
                (None, None) => DEFAULT_CPU_LIMIT,
            },
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY).0 as usize,
            buffered_body_bytes: buffered_body.0 as usize,
            pause_headers_only: self.pause_headers_only,
            fail_open: self.fail_open,
            namespace: namespace.clone(),
            clusters: (self.clusters.as_ref()).map(|all| all.iter().filter_map(resolve).collect()),
        };
        let plugin = context.resolve::<PluginSpec>(&self.plugin)?;
        Some(Wasm { plugin, settings })
    }
}

fn config_text(config: Option<&Value>) -> String {
    match config {
        None => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    }
}

/// The compiled form of [`WasmSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Wasm {
    /// The plugin to run.
    pub plugin: Arc<Plugin>,
    /// What it runs with.
    pub settings: WasmSettings,
}

/// The configuration and the limits of a plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WasmSettings {
    /// The text for `proxy_on_configure`.
    pub config: String,
    /// The text for `proxy_on_vm_start`.
    pub vm_config: String,
    /// The property `plugin_root_id`.
    pub root_id: String,
    /// The environment variables.
    pub environment: BTreeMap<String, String>,
    /// The limit for one callback.
    pub cpu_limit: Duration,
    /// The limit for the memory of one instance.
    pub memory_bytes: usize,
    /// The limit for a paused body.
    pub buffered_body_bytes: usize,
    /// Whether the plugin gets the body while it pauses the headers.
    pub pause_headers_only: bool,
    /// Whether a request continues when the plugin fails.
    pub fail_open: bool,
    /// The namespace of the filter's resource.
    pub namespace: Arc<str>,
    /// The clusters that the plugin may call; `None` for those in `namespace`.
    pub clusters: Option<Vec<ResourceName>>,
}

impl Wasm {
    /// The clusters that the filter lists.
    pub fn clusters(&self) -> impl Iterator<Item = &ResourceName> {
        self.settings.clusters.iter().flatten()
    }

    pub(super) fn is_version_of(&self, other: &Self) -> bool {
        self.plugin.name == other.plugin.name && self.settings == other.settings
    }
}

impl WasmSettings {
    /// The cluster that a plugin means by `name`, if it may call it.
    pub fn callable_cluster(&self, name: &str) -> Option<ResourceName> {
        let cluster = name.parse::<Reference>().ok()?.resolve(&self.namespace);
        let is_allowed = match &self.clusters {
            Some(listed) => listed.contains(&cluster),
            None => cluster.namespace == self.namespace,
        };
        is_allowed.then_some(cluster)
    }
}

impl Default for WasmSettings {
    fn default() -> Self {
        Self {
            config: String::new(),
            vm_config: String::new(),
            root_id: String::new(),
            environment: BTreeMap::new(),
            cpu_limit: DEFAULT_CPU_LIMIT,
            memory_bytes: DEFAULT_MEMORY.0 as usize,
            buffered_body_bytes: DEFAULT_BUFFERED_BODY.0 as usize,
            pause_headers_only: false,
            fail_open: false,
            namespace: DEFAULT_NAMESPACE.into(),
            clusters: None,
        }
    }
}

/// The configuration is left out, because it may hold credentials.
impl fmt::Display for Wasm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plugin { name, sha256, .. } = &*self.plugin;
        write!(f, "plugin {name} (sha256 {sha256:.12})")?;
        if self.settings.fail_open {
            f.write_str(", fails open")?;
        }
        Ok(())
    }
}
