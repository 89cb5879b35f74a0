//! The leader's checks of writes that concern plugins, whichever client makes them.
//!
//! Together they ensure that every Plugin's module is complete in the store, loads, and accepts the
//! config of each filter that runs it. Only what a write changes is checked.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::MODULE_PREFIX;
use model::reason::Explanation;
use proxy_config::filter::wasm::Wasm;
use proxy_config::filter::{FilterId, FilterKind};
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, MODULE_BYTES_MAX, ModuleId, Resource, ResourceId, Validated};
use proxy_syntax::Diagnostic;
use proxy_wasm::LoadError;
use store_mvcc::{Command, DeleteOp, Image, KeyRange, Op, PutOp};

use crate::plugins::chunks;

/// Checks the writes to chunks in `ops`, after which the config would be `config`.
pub(crate) fn check_chunk_writes(image: &Image, ops: &[Op], config: &ConfigSet) -> Vec<Diagnostic> {
    let check = |op: &Op| match op {
        Op::Put(put) if put.key.starts_with(MODULE_PREFIX.as_bytes()) => {
            Vec::from_iter(put_error(image, put, config))
        }
        Op::Delete(delete) if delete.range.intersects_prefix(MODULE_PREFIX.as_bytes()) => {
            Vec::from_iter(delete_error(image, delete, config))
        }
        Op::Txn(nested) => [&nested.success, &nested.failure]
            .map(|ops| check_chunk_writes(image, ops, config))
            .concat(),
        Op::Range(_) | Op::Put(_) | Op::Delete(_) => Vec::new(),
    };
    // One error is enough, and each costs a digest.
    let mut errors = ops.iter().map(check);
    errors.find(|errors| !errors.is_empty()).unwrap_or_default()
}

fn put_error(image: &Image, put: &PutOp, config: &ConfigSet) -> Option<Diagnostic> {
    let reject = |problem: &str, remedy: &str| {
        let key = String::from_utf8_lossy(&put.key);
        Some(diagnostic(key, "", Explanation::new(problem, remedy)))
    };
    let Some(module) = ModuleId::of_chunk(&put.key) else {
        let remedy = format!(
            "write {MODULE_PREFIX}NAMESPACE/SHA256/INDEX with an index of four digits, or use \
             `skein plugin add`"
        );
        return reject("not the key of a chunk", &remedy);
    };
    if put.lease != 0 {
        return reject("a chunk cannot have a lease", "write it without one");
    }
    if put.ignore_value
        || image
            .get(&put.key)
            .is_some_and(|kv| kv.value() == put.value)
    {
        return None;
    }
    let range = KeyRange::prefix(module.prefix());
    let others = image.live(&range).filter(|kv| kv.key() != put.key);
    if others.map(|kv| kv.value().len()).sum::<usize>() + put.value.len() > MODULE_BYTES_MAX {
        let problem = format!(
            "the module would be larger than {} MiB",
            MODULE_BYTES_MAX >> 20
        );
        return reject(&problem, "build a smaller one");
    }
    in_use_error(image, config, |used| *used == module)
}

fn delete_error(image: &Image, delete: &DeleteOp, config: &ConfigSet) -> Option<Diagnostic> {
    in_use_error(image, config, |used| {
        let range = KeyRange::prefix(used.prefix());
        let mut chunks = image.live(&range);
        chunks.any(|kv| delete.range.contains(kv.key()))
    })
}

/// The error for a write that changes the module of a Plugin. A damaged module is not protected, so
/// that it can be uploaded again.
fn in_use_error(
    image: &Image,
    config: &ConfigSet,
    is_changed: impl Fn(&ModuleId) -> bool,
) -> Option<Diagnostic> {
    let is_broken_by_write =
        |module: ModuleId| is_changed(&module) && chunks::read(image, &module).is_ok();
    let mut plugins = config.of_kind(Kind::Plugin);
    let plugin = plugins.find(|plugin| plugin.module().is_some_and(is_broken_by_write))?;
    let error = Explanation::new(
        "the write would change or delete chunks of this plugin's module",
        "remove the plugin first, or add a new version with `skein plugin add`",
    );
    Some(diagnostic(plugin.id(), "", error))
}

/// Whether [`check_config`] may load a module for `command`. This parses nothing, and a wrong guess
/// costs only time.
pub(crate) fn may_load_module(command: &Command) -> bool {
    let may_load = |put: &PutOp| {
        let id = ResourceId::from_key(&String::from_utf8_lossy(&put.key));
        id.is_some_and(|id| id.kind == Kind::Plugin || put.value.windows(4).any(|it| it == b"wasm"))
    };
    match command {
        Command::Put(put) => may_load(put),
        Command::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            ops.any(|op| matches!(op, Op::Put(put) if may_load(put)))
        }
        _ => false,
    }
}

/// What must be checked against one module.
#[derive(Default)]
struct Checks<'a> {
    /// The Plugins that newly name it.
    plugins: Vec<&'a Resource>,
    /// One filter for each of the distinct new settings.
    filters: Vec<NewFilter>,
}

struct NewFilter {
    id: Arc<FilterId>,
    settings: Arc<Wasm>,
}

/// Loads the modules of the Plugins and `wasm` filters that differ between two configs. It runs
/// their start-up code, within its CPU and memory limits.
pub(crate) fn check_config(
    image: &Image,
    before: &Validated,
    after: &Validated,
) -> Vec<Diagnostic> {
    let (old, new) = (before.resources(), after.resources());
    let mut by_module = BTreeMap::<ModuleId, Checks<'_>>::new();
    for id in new.changed_since(old) {
        if let Some(plugin) = new.resource(&id)
            && let Some(module) = plugin.module()
            && old.resource(&id).is_none_or(|old| old.spec != plugin.spec)
        {
            by_module.entry(module).or_default().plugins.push(plugin);
        }
    }
    for filter in after.wasm_filters_changed_since(before) {
        if let FilterKind::Wasm(settings) = &filter.kind
            && let Some(module) = module_of(settings, new)
        {
            let filters = &mut by_module.entry(module).or_default().filters;
            if filters.iter().all(|known| known.settings != *settings) {
                let (id, settings) = (filter.id.clone(), settings.clone());
                filters.push(NewFilter { id, settings });
            }
        }
    }
    let errors = by_module.iter();
    errors
        .flat_map(|(module, checks)| checks.run(image, module))
        .collect()
}

fn module_of(settings: &Wasm, config: &ConfigSet) -> Option<ModuleId> {
    let id = ResourceId {
        kind: Kind::Plugin,
        name: settings.plugin.name.clone(),
    };
    config.resource(&id)?.module()
}

impl Checks<'_> {
    fn run(&self, image: &Image, id: &ModuleId) -> Vec<Diagnostic> {
        let module = chunks::read(image, id).map_err(|error| {
            Explanation::new(
                error.to_string(),
                "upload it with `skein plugin add NAME FILE`",
            )
        });
        let plugins = self.plugins.iter();
        let errors: Vec<_> = plugins
            .filter_map(|plugin| match &module {
                Ok(module) => plugin_error(plugin, module),
                Err(error) => Some(diagnostic(plugin.id(), "sha256", error.clone())),
            })
            .collect();
        if !errors.is_empty() || self.filters.is_empty() {
            return errors;
        }
        let settings = self.filters.iter().map(|filter| &*filter.settings);
        let results = module.map(|module| proxy_wasm::check_configs(&module, settings));
        let error_of = |(index, filter): (usize, &NewFilter)| {
            let error = match &results {
                Ok(results) => explain(results[index].clone().err()?),
                Err(error) => error.clone(),
            };
            Some(filter_diagnostic(&filter.id, error))
        };
        let filters = self.filters.iter().enumerate();
        filters.filter_map(error_of).collect()
    }
}

fn plugin_error(plugin: &Resource, module: &[u8]) -> Option<Diagnostic> {
    let size = module.len();
    if matches!(&plugin.spec, Spec::Plugin(spec) if spec.size.0 != size as u64) {
        let error = Explanation::new(
            format!("the module has {size} bytes"),
            format!("write {size}B"),
        );
        return Some(diagnostic(plugin.id(), "size", error));
    }
    let error = proxy_wasm::check_module(module).err()?;
    Some(diagnostic(plugin.id(), "", explain(error)))
}

fn explain(error: LoadError) -> Explanation {
    Explanation::new(error.problem, error.remedy)
}

fn filter_diagnostic(filter: &FilterId, mut error: Explanation) -> Diagnostic {
    let route = filter.route.as_ref().map(|key| format!("routes[{key}]."));
    let path = format!("{}filters", route.unwrap_or_default());
    error.cause = format!("filter `{}`: {}", filter.name, error.cause);
    diagnostic(&filter.resource, &path, error)
}

fn diagnostic(resource: impl ToString, path: &str, error: Explanation) -> Diagnostic {
    Diagnostic {
        resource: resource.to_string(),
        path: path.to_owned(),
        message: error.cause,
        remedy: error.remedy,
        location: None,
        is_unresolved: false,
    }
}
