//! Checks modules, and starts the plugins of one node.

mod recent_checks;

use std::cell::LazyCell;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use proxy_config::compiled::ResourceName;
use proxy_config::filter::FilterId;
use proxy_config::filter::wasm::{MEMORY_BYTES_MAX, Wasm, WasmSettings};
use proxy_filters::{FilterFactory, NodeContext, StartError};
use sha2::{Digest as _, Sha256};

use self::recent_checks::{RecentChecks, Subject};
use crate::error::LoadError;
use crate::filter::Factory;
use crate::module::{Module, ModuleInfo};
use crate::plugin::{Names, Plugin};
use crate::shared::Shared;
use crate::shared::metrics::Metrics;
use crate::source::ModuleSource;
use crate::vm::Vm;

static RECENT: LazyLock<RecentChecks> = LazyLock::new(RecentChecks::default);

/// Checks that `module` is a proxy-wasm plugin that links and initializes. It may take seconds.
pub fn validate(module: &[u8]) -> Result<ModuleInfo, LoadError> {
    let settings = WasmSettings {
        memory_bytes: MEMORY_BYTES_MAX as usize,
        ..WasmSettings::default()
    };
    let module = Arc::new(Module::compile(module)?);
    Vm::load(isolated(&module, settings))?;
    Ok(module.info.clone())
}

/// Like [`validate`], but reuses a recent result.
pub fn check_module(module: &[u8]) -> Result<(), LoadError> {
    let subject = Subject {
        digest: Sha256::digest(module).into(),
        settings: None,
    };
    RECENT.get_or(subject, Instant::now(), || validate(module).map(drop))
}

/// Checks that `module` starts with the settings of a filter. Its logs, calls, metrics and shared
/// data are discarded. It may take seconds.
pub fn check_config(module: &[u8], filter: &Wasm) -> Result<(), LoadError> {
    check_configs(module, [filter].into_iter())
        .into_iter()
        .collect()
}

/// Like [`check_config`] for each of `filters`, in order, but compiles the module at most once.
pub fn check_configs<'a>(
    module: &[u8],
    filters: impl Iterator<Item = &'a Wasm>,
) -> Vec<Result<(), LoadError>> {
    let digest: [u8; 32] = Sha256::digest(module).into();
    let compiled = LazyCell::new(|| Module::compile(module).map(Arc::new));
    let check = |filter: &Wasm| {
        let settings = Some(filter.settings.clone());
        RECENT.get_or(Subject { digest, settings }, Instant::now(), || {
            let module = (*compiled).clone()?;
            Vm::start(&isolated(&module, filter.settings.clone())).map(drop)
        })
    };
    filters.map(check).collect()
}

fn isolated(module: &Arc<Module>, settings: WasmSettings) -> Arc<Plugin> {
    Arc::new(Plugin {
        module: module.clone(),
        settings,
        names: None,
        shared: Arc::default(),
        metrics: Metrics::new(0),
    })
}

/// Loads and starts the plugins of one node.
pub struct Host {
    source: Arc<dyn ModuleSource>,
    /// By digest.
    modules: InUse<Arc<str>, Module>,
    /// By the filter's namespace and the plugin, so that shared data outlives a new module or config.
    shared: InUse<(Arc<str>, ResourceName), Shared>,
}

impl Host {
    /// A host that gets its modules from `modules`.
    pub fn new(modules: Arc<dyn ModuleSource>) -> Self {
        Self {
            source: modules,
            modules: InUse(Mutex::default()),
            shared: InUse(Mutex::default()),
        }
    }

    /// Creates the node-wide state of a `wasm` filter. It may block, and runs outside any worker.
    pub fn start(
        &self,
        id: &Arc<FilterId>,
        settings: &Arc<Wasm>,
        node: &NodeContext,
    ) -> Result<Arc<dyn FilterFactory>, StartError> {
        let (name, sha256) = (&settings.plugin.name, &settings.plugin.sha256);
        let start = || {
            let plugin = Plugin {
                module: self.modules.get_or(sha256, || self.load(sha256))?,
                settings: settings.settings.clone(),
                names: Some(Names {
                    plugin: name.to_string(),
                    filter: id.clone(),
                    node: node.name.clone(),
                }),
                // A tenant that uses another's plugin must not reach that one's data.
                shared: self
                    .shared
                    .get_or(&(settings.settings.namespace.clone(), name.clone()), || {
                        Ok(Shared::default())
                    })?,
                metrics: Metrics::new(node.workers),
            };
            Factory::start(Arc::new(plugin), node.workers)
        };
        match start() {
            Ok(factory) => Ok(Arc::new(factory)),
            Err(error) => Err(StartError(format!("plugin {name}: {error}"))),
        }
    }

    fn load(&self, sha256: &str) -> Result<Module, LoadError> {
        let bytes = self.source.load(sha256).map_err(|error| {
            LoadError::new(format_args!("its module is not available: {error}"))
        })?;
        if data_encoding::HEXLOWER.encode(&Sha256::digest(&bytes)) != sha256 {
            return Err(LoadError::new("its module does not match its digest"));
        }
        Module::compile(&bytes)
    }
}

/// Shares each value for as long as a filter uses it.
struct InUse<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K: Clone + Eq + Hash, V> InUse<K, V> {
    fn get_or(
        &self,
        key: &K,
        create: impl FnOnce() -> Result<V, LoadError>,
    ) -> Result<Arc<V>, LoadError> {
        let mut values = self.0.lock();
        if let Some(value) = values.get(key).and_then(Weak::upgrade) {
            return Ok(value);
        }
        let value = Arc::new(create()?);
        values.retain(|_, value| value.strong_count() > 0);
        values.insert(key.clone(), Arc::downgrade(&value));
        Ok(value)
    }
}
