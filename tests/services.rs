//! The service mesh: instances, calls between services, identity and authorization.

mod discovery;
mod identity;
mod outages;
mod run;
