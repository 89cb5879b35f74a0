//! The read-only web dashboard: its embedded files, routes and traffic graph.

pub mod graph;
