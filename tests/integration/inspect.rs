//! Reports of nodes, and the views and commands that show them.

mod events;
mod keys;
mod reports;
mod teams;
mod views;
