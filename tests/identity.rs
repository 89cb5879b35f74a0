//! Meshes with the built-in CA.

mod adoption;
mod agents;
mod joining;
mod logins;
mod rotation;
