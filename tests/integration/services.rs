//! The service mesh: instances, calls between services, identity and authorization.

mod authz;
mod confinement;
mod deploy;
mod discovery;
mod enforcement;
mod fallback;
mod forward;
mod full_store;
mod identity;
mod keys;
mod keys_delivery;
mod keys_documents;
mod keys_http;
mod keys_prefix;
mod outages;
mod ports;
mod registration;
mod restart;
mod run;
mod samples;
mod settings_restarts;
mod settings_values;
mod sticky;
mod stopped;
