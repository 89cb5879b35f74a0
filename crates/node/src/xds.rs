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

pub(crate) mod access;
pub(crate) mod credentials;
pub(crate) mod endpoints;
pub(crate) mod history;
mod profile;
pub(crate) mod publisher;
pub(crate) mod report;
pub(crate) mod source;
mod view;
