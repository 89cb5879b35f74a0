//! Meshes with the built-in CA.

mod adoption;
mod joining;
mod logins;
