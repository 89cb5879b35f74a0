//! Instantiates a module, and resolves its exports once.

use wasmi::{Extern, Func, FuncType, Global, ImportType, Instance, Memory, Store, ValType};

use crate::abi::Callback;
use crate::error::LoadError;
use crate::imports;
use crate::module::expose::GLOBAL_EXPORT_PREFIX;
use crate::state::State;

/// In order of preference.
const ALLOCATORS: [&str; 2] = ["proxy_on_memory_allocate", "malloc"];

/// The exports of one instance.
pub(super) struct Exports {
    pub(super) memory: Memory,
    pub(super) allocator: Func,
    /// The globals whose values can change and can be moved to another instance.
    pub(super) globals: Vec<Global>,
    /// Indexed by [`Callback`].
    callbacks: Vec<Option<Func>>,
}

impl Exports {
    /// Creates an instance in `store`, without running any of its code.
    pub(super) fn instantiate(store: &mut Store<State>) -> Result<Self, LoadError> {
        let module = store.data().plugin.module.clone();
        if module.info.memory_bytes > store.data().plugin.settings.memory_bytes as u64 {
            return Err(LoadError::with_remedy(
                format_args!(
                    "the module starts with {} KiB of memory, which exceeds the limit",
                    module.info.memory_bytes >> 10
                ),
                "raise `memory` or build it with less",
            ));
        }
        let imports = module.code.imports().map(|import| link(store, &import));
        let imports = imports.collect::<Result<Vec<_>, _>>()?;
        let instance = Instance::new(&mut *store, &module.code, &imports).map_err(|error| {
            LoadError::new(format_args!("the module cannot be instantiated: {error}"))
        })?;

        let memory = instance.get_memory(&*store, "memory");
        let memory = memory.ok_or_else(|| LoadError::new("the module does not export `memory`"))?;
        let allocator = (ALLOCATORS.iter())
            .find_map(|it| instance.get_typed_func::<u32, u32>(&*store, it).ok());
        let Some(allocator) = allocator else {
            return Err(LoadError::with_remedy(
                "the module exports neither `proxy_on_memory_allocate` nor `malloc`",
                "build it with a proxy-wasm SDK",
            ));
        };
        store.data_mut().memory = Some(memory);

        let store = &*store;
        let globals = (instance.exports(store))
            .filter(|export| export.name().starts_with(GLOBAL_EXPORT_PREFIX))
            .filter_map(|export| export.into_global())
            .filter(|global| {
                let global = global.ty(store);
                global.mutability().is_mut() && !global.content().is_ref()
            });
        let callbacks = (Callback::ALL.iter()).map(|it| resolve(store, instance, *it));
        Ok(Self {
            memory,
            allocator: *allocator.func(),
            globals: globals.collect(),
            callbacks: callbacks.collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn callback(&self, callback: Callback) -> Option<Func> {
        self.callbacks[callback as usize]
    }
}

/// Finds a callback, and checks its signature.
fn resolve(
    store: &Store<State>,
    instance: Instance,
    callback: Callback,
) -> Result<Option<Func>, LoadError> {
    let Some(function) = instance.get_func(store, callback.name()) else {
        return Ok(None);
    };
    let result = callback.default_result().map(|_| ValType::I32);
    let expected = FuncType::new(vec![ValType::I32; callback.parameters()], result);
    match function.ty(store) {
        found if found == expected => Ok(Some(function)),
        _ if callback == Callback::Main => Ok(None),
        found => Err(mismatch("exports", callback.name(), &found, &expected)),
    }
}

fn link(store: &mut Store<State>, import: &ImportType<'_>) -> Result<Extern, LoadError> {
    let name = format!("{}.{}", import.module(), import.name());
    let unknown = || {
        LoadError::with_remedy(
            format_args!(
                "the module imports `{name}`, which is not a function of proxy-wasm or WASI"
            ),
            "build it without that import",
        )
    };
    let imported = import.ty().func().ok_or_else(unknown)?;
    let function = imports::resolve(store, import.module(), import.name(), imported);
    let function: Func = function.ok_or_else(unknown)?;
    match function.ty(&*store) {
        provided if provided == *imported => Ok(function.into()),
        provided => Err(mismatch("imports", &name, imported, &provided)),
    }
}

fn mismatch(verb: &str, name: &str, found: &FuncType, expected: &FuncType) -> LoadError {
    let signature = |function: &FuncType| {
        format!("{:?} -> {:?}", function.params(), function.results()).to_lowercase()
    };
    LoadError::with_remedy(
        format_args!(
            "the module {verb} `{name}` with the type {} instead of {}",
            signature(found),
            signature(expected)
        ),
        "build it with an SDK for ABI 0.2.1",
    )
}
