//! The web dashboard: its embedded files, routes and traffic graph.

mod assets;
pub mod graph;
pub mod routes;
