//! Meshes with the built-in CA.

mod joining;
mod logins;
