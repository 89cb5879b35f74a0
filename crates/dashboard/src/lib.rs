//! The read-only web dashboard: its embedded files, routes and traffic graph.

<<<<<<< HEAD
pub mod graph;
=======
mod assets;
pub mod routes;
>>>>>>> 076ca6db (wip)
