//! Views: the nodes' reports merged with status, config and history, as JSON.
//!
//! [`Views::query`] serves both the dashboard and `skein.report.v1.Views`. No view needs a quorum.
//!
//! | module | responsibility |
//! |---|---|
//! | `query`, `service` | Dispatch, limits, and the gRPC service |
//! | `parameters`, `context` | A query's parameters, and the local state at its moment |
//! | `cache`, `topology`, `snapshot` | What is fetched once and shared between viewers |
//! | `document` | Resources as YAML, and their diffs |
//! | `certificates_part` | What this node reports about its certificates |
//! | `settings`, `keys` | The Settings, holders, probes and keys of services, for several views |
//! | `survey`, `monitor` | The facts from which problems are found, and the task that gathers them regularly |
//! | `confirmation`, `crashes` | What keeps restarts from beginning and ending problems |
//! | `team` | The views of a user who may read only some namespaces |
//! | the others | The views |

mod cache;
mod certificates;
mod certificates_part;
mod config;
mod confirmation;
mod context;
pub mod crashes;
mod doctor;
mod document;
mod errors;
mod events;
mod explain;
mod history;
mod instances;
mod keys;
mod monitor;
mod overview;
mod parameters;
mod query;
mod rollouts;
mod service;
mod services;
mod settings;
mod snapshot;
mod survey;
mod team;
mod topology;
mod traffic;

pub use certificates_part::CertificatesPart;
pub use context::ViewSources;
pub use query::Views;
pub use service::UserViews;
