//! Traffic through the proxy: routing, health checks, discovery and overload.

mod authentication;
mod dns;
mod fault;
mod gateway;
mod health_check;
mod https;
mod managed_domains;
mod overload;
mod pacing;
mod plugins;
mod rate_limit;
mod registration;
mod routing;
mod secret_create;
