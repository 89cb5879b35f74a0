//! Bootstrapping the store cluster, changing its members and upgrading them.

mod bootstrap;
mod changes;
mod copies;
mod upgrade;
