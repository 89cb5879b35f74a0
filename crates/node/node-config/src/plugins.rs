//! The modules of plugins, from their upload to their removal.
//!
//! A client writes a module to the store in `chunks`, then the Plugin that names it. `admission`
//! checks both on the leader. Each node supplies modules to its proxy through its `cache`, and the
//! leader's `collector` deletes those that no Plugin names.

pub(crate) mod admission;
pub mod cache;
mod chunks;
pub mod collector;
#[cfg(test)]
mod testing;
