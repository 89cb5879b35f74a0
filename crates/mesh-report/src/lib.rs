//! What each node reports about its traffic and health, and the merged views of it.

pub mod view;
