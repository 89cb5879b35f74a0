//! A proxy-wasm host (ABI 0.2.1 and 0.2.0), and the `wasm` filter that runs plugins in it.
//!
//! | module | job |
//! |---|---|
//! | `host` | loads modules, and starts a filter on a node |
//! | `filter` | passes requests, timers and the responses to HTTP calls to an instance |
//! | `vm` | one instance: runs a callback in time slices, and undoes one that fails |
//! | `imports` | the host functions, which reach the instance only through `guest` |
//! | `state` | what the host functions of one instance read and change |
//! | `shared` | what all instances on a node share: data, queues and metrics |

mod abi;
mod error;
mod filter;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod guest;
mod host;
mod imports;
mod journal;
mod module;
mod plugin;
mod shared;
mod source;
mod state;
#[cfg(test)]
mod tests;
mod vm;

pub use error::LoadError;
pub use host::{Host, check_config, check_configs, check_module, validate};
pub use module::ModuleInfo;
pub use source::{ModuleSource, NoModules};
