//! The traffic graph: listener → virtual host → route → cluster → endpoint.
//!
//! | module | step |
//! |---|---|
//! | `topology` | The graph of the config; built once for each version |
//! | `live` | Adds endpoints, traffic and health; built once for each set of reports |
//! | `select` | Chooses the part that a query shows |
//! | `layout` | Orders and positions that part |
//! | `draw` | Combines the last two into the view |
//!
//! `services` is the graph of calls between services, which shares the layout.

mod draw;
mod layout;
mod live;
mod select;
mod services;
#[cfg(test)]
mod tests;
mod topology;

pub use live::{LiveGraph, LiveVertex};
pub use select::{GraphQuery, Show};
pub use services::{ServicesQuery, ShowCalls, services};
pub use topology::{Topology, Vertex};
