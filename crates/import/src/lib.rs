//! Converts the config of Envoy, Istio and the Gateway API to Skein's.
