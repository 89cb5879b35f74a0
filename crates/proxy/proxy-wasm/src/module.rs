//! Compiles a module, and checks its ABI version.

pub(crate) mod expose;

use wasmi::{CompilationMode, Config, CustomFuelCosts, Engine};

use crate::error::LoadError;

/// The most nested calls within a plugin.
const CALL_DEPTH_MAX: usize = 10_000;
/// The limit for the locals and operands of those calls.
const STACK_BYTES_MAX: usize = 2 << 20;
/// Each worker needs two stacks, one of them for the allocator.
const CACHED_STACKS_MAX: usize = 512;
const IMPORTS_MAX: usize = 1024;

/// The export that marks each supported version.
const ABI_VERSIONS: [(&str, &str); 2] = [
    ("proxy_abi_version_0_2_1", "0.2.1"),
    ("proxy_abi_version_0_2_0", "0.2.0"),
];

/// Facts about a valid module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleInfo {
    /// The proxy-wasm ABI version, such as `0.2.1`.
    pub abi_version: &'static str,
    /// The initial size of its memory.
    pub memory_bytes: u64,
}

/// A compiled module.
pub(crate) struct Module {
    pub(crate) code: wasmi::Module,
    pub(crate) info: ModuleInfo,
    /// If it cannot read properties, those of a request need not be collected.
    pub(crate) reads_properties: bool,
}

impl Module {
    pub(crate) fn compile(bytes: &[u8]) -> Result<Self, LoadError> {
        let exposed = expose::expose_state(bytes)?;
        let code = wasmi::Module::new(&engine(), exposed).map_err(|error| {
            LoadError::with_remedy(
                format_args!("the module is not valid WebAssembly: {error}"),
                "build it again for wasm32",
            )
        })?;
        if code.imports().len() > IMPORTS_MAX {
            return Err(LoadError::with_remedy(
                format_args!("the module has more than {IMPORTS_MAX} imports"),
                "build it with a proxy-wasm SDK",
            ));
        }
        let abi_version = abi_version(&code)?;
        let memory = code.get_export("memory");
        let Some(memory) = memory.as_ref().and_then(|export| export.memory()) else {
            return Err(LoadError::with_remedy(
                "the module does not export `memory`",
                "build it with a proxy-wasm SDK",
            ));
        };
        let info = ModuleInfo {
            abi_version,
            memory_bytes: memory.minimum() << 16,
        };
        let reads_properties = (code.imports()).any(|import| import.name() == "proxy_get_property");
        Ok(Self {
            code,
            info,
            reads_properties,
        })
    }
}

/// An engine never frees code, so each module has its own.
fn engine() -> Engine {
    let mut config = Config::default();
    config
        // Otherwise the first request would pay for translation.
        .compilation_mode(CompilationMode::Eager)
        .consume_fuel(true)
        .fuel_cost(CustomFuelCosts {
            // So that a loop of copies is interrupted about as often as any other.
            bytes_copied_per_fuel: 16,
            fuel_per_bytes_translated: 0,
            fuel_per_bytes_validated: 0,
        })
        .ignore_custom_sections(true)
        .wasm_multi_memory(false)
        .set_max_recursion_depth(CALL_DEPTH_MAX)
        .set_max_stack_height(STACK_BYTES_MAX)
        .set_max_cached_stacks(CACHED_STACKS_MAX);
    Engine::new(&config)
}

fn abi_version(code: &wasmi::Module) -> Result<&'static str, LoadError> {
    let mut supported = ABI_VERSIONS.iter();
    if let Some((_, version)) = supported.find(|(marker, _)| code.get_export(marker).is_some()) {
        return Ok(version);
    }
    let mut names = code.exports().map(|export| export.name());
    Err(
        match names.find_map(|name| name.strip_prefix("proxy_abi_version_")) {
            Some(version) => LoadError::with_remedy(
                format_args!(
                    "the module uses proxy-wasm ABI {}",
                    version.replace('_', ".")
                ),
                "build it with an SDK for ABI 0.2.1 or 0.2.0",
            ),
            None => LoadError::with_remedy(
                "the module is not a proxy-wasm plugin: it does not export \
                 `proxy_abi_version_0_2_1`",
                "build it with a proxy-wasm SDK",
            ),
        },
    )
}
