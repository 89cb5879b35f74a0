//! Tests of `ext_authz` through the proxy.
