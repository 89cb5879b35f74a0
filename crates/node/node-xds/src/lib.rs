//! The xDS port: serves the config that this node runs to Envoys and proxyless gRPC clients.
//!
//! `xds-resources` translates, and `xds-server` speaks the protocol. Each module here uses only
//! those above it:
//!
//! | module | responsibility |
//! |---|---|
//! | `profile` | What decides a client's config |
//! | `credentials` | Private keys, for authenticated clients |
//! | `endpoints` | The endpoints of each cluster, with their health |
//! | `history` | The clusters of earlier versions, for clients that fail over |
//! | `view` | The resources that one class of clients gets |
//! | `publisher` | The task that keeps the views current, and assigns clients to them |
//! | `access` | TLS, authentication and revocation |
//! | `source` | Admitting clients |
//! | `report` | Clients in reports and metrics |

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod access;
pub mod credentials;
pub mod endpoints;
pub mod history;
mod profile;
pub mod publisher;
pub mod report;
pub mod source;
mod view;
