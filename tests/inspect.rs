//! Reports of nodes, and the views and commands that show them.

mod views;

mod reports;
