//! Instantiates a module, and resolves its exports once.

use wasmi::{
    Extern, Func, FuncType, Global, ImportType, Instance, Memory, Store, TypedFunc, ValType,
};

use crate::abi::{Arguments, Callback};
use crate::error::LoadError;
use crate::imports;
use crate::module::expose::GLOBAL_EXPORT_PREFIX;
use crate::state::State;

/// In order of preference.
const ALLOCATORS: [&str; 2] = ["proxy_on_memory_allocate", "malloc"];

/// The exports of one instance.
pub(super) struct Exports {
    pub(super) memory: Memory,
    /// The globals whose values can change and can be moved to another instance.
    pub(super) globals: Vec<Global>,
    /// Indexed by [`Callback`].
    callbacks: Vec<Option<Function>>,
}

/// A callback with its signature checked.
#[derive(Clone, Copy)]
pub(super) enum Function {
    Procedure0(TypedFunc<(), ()>),
    Procedure1(TypedFunc<u32, ()>),
    Procedure2(TypedFunc<(u32, u32), ()>),
    Procedure5(TypedFunc<(u32, u32, u32, u32, u32), ()>),
    Returning1(TypedFunc<u32, u32>),
    Returning2(TypedFunc<(u32, u32), u32>),
    Returning3(TypedFunc<(u32, u32, u32), u32>),
}

impl Exports {
    /// Creates an instance in `store`, without running any of its code.
    pub(super) fn instantiate(store: &mut Store<State>) -> Result<Self, LoadError> {
        let module = store.data().plugin.module.clone();
        if module.info.memory_bytes > store.data().plugin.settings.memory_bytes as u64 {
            return Err(LoadError::new(format_args!(
                "the module starts with {} KiB of memory, which exceeds the limit; raise `memory` \
                 or build it with less",
                module.info.memory_bytes >> 10
            )));
        }
        let imports = module.code.imports().map(|import| link(store, &import));
        let imports = imports.collect::<Result<Vec<_>, _>>()?;
        let instance = Instance::new(&mut *store, &module.code, &imports).map_err(|error| {
            LoadError::new(format_args!("the module cannot be instantiated: {error}"))
        })?;

        let memory = instance.get_memory(&*store, "memory");
        let memory = memory.ok_or_else(|| LoadError::new("the module does not export `memory`"))?;
        let allocator =
            (ALLOCATORS.iter()).find_map(|it| instance.get_typed_func(&*store, it).ok());
        if allocator.is_none() {
            return Err(LoadError::new(
                "the module exports neither `proxy_on_memory_allocate` nor `malloc`; build it with \
                 a proxy-wasm SDK",
            ));
        }
        let state = store.data_mut();
        (state.memory, state.allocator) = (Some(memory), allocator);

        let store = &*store;
        let globals = (instance.exports(store))
            .filter(|export| export.name().starts_with(GLOBAL_EXPORT_PREFIX))
            .filter_map(|export| export.into_global())
            .filter(|global| {
                let global = global.ty(store);
                global.mutability().is_mut() && !global.content().is_ref()
            });
        let callbacks = (Callback::ALL.iter()).map(|it| Function::resolve(store, instance, *it));
        Ok(Self {
            memory,
            globals: globals.collect(),
            callbacks: callbacks.collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn callback(&self, callback: Callback) -> Option<Function> {
        self.callbacks[callback as usize]
    }
}

impl Function {
    /// Returns 0 for a callback without a result.
    pub(super) fn call(
        self,
        store: &mut Store<State>,
        [a, b, c, d, e]: Arguments,
    ) -> Result<u32, wasmi::Error> {
        match self {
            Self::Procedure0(function) => function.call(store, ()).map(|()| 0),
            Self::Procedure1(function) => function.call(store, a).map(|()| 0),
            Self::Procedure2(function) => function.call(store, (a, b)).map(|()| 0),
            Self::Procedure5(function) => function.call(store, (a, b, c, d, e)).map(|()| 0),
            Self::Returning1(function) => function.call(store, a),
            Self::Returning2(function) => function.call(store, (a, b)),
            Self::Returning3(function) => function.call(store, (a, b, c)),
        }
    }

    fn resolve(
        store: &Store<State>,
        instance: Instance,
        callback: Callback,
    ) -> Result<Option<Self>, LoadError> {
        let Some(function) = instance.get_func(store, callback.name()) else {
            return Ok(None);
        };
        let result = callback.default_result().map(|_| ValType::I32);
        let typed = match (callback.parameters(), result) {
            (0, None) => function.typed(store).map(Self::Procedure0),
            (1, None) => function.typed(store).map(Self::Procedure1),
            (2, None) => function.typed(store).map(Self::Procedure2),
            (_, None) => function.typed(store).map(Self::Procedure5),
            (1, Some(_)) => function.typed(store).map(Self::Returning1),
            (2, Some(_)) => function.typed(store).map(Self::Returning2),
            (_, Some(_)) => function.typed(store).map(Self::Returning3),
        };
        if typed.is_ok() || callback == Callback::Main {
            return Ok(typed.ok());
        }
        let expected = FuncType::new(vec![ValType::I32; callback.parameters()], result);
        Err(mismatch(
            "exports",
            callback.name(),
            &function.ty(store),
            &expected,
        ))
    }
}

fn link(store: &mut Store<State>, import: &ImportType<'_>) -> Result<Extern, LoadError> {
    let name = format!("{}.{}", import.module(), import.name());
    let unknown = || {
        LoadError::new(format_args!(
            "the module imports `{name}`, which is not a function of proxy-wasm or WASI; build it \
             without that import"
        ))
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
    LoadError::new(format_args!(
        "the module {verb} `{name}` with the type {} instead of {}; build it with an SDK for ABI \
         0.2.1",
        signature(found),
        signature(expected)
    ))
}
