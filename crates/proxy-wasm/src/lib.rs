//! A proxy-wasm host.

mod host;
mod source;

pub use host::Host;
pub use source::{ModuleSource, NoModules};
