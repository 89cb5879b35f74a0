//! Reports of nodes, and the views and commands that show them.

mod causes;
mod events;
mod keys;
mod metrics_reference;
mod reports;
mod teams;
mod view_table;
mod views;
