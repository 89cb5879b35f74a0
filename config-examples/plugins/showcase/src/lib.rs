//! An example proxy-wasm plugin. The same module runs in Skein and in Envoy.
//!
//! Without a config, it reads one request header and sets another (`greet`). With one (`config`),
//! it shows the rest of the ABI, one feature for each path (`tour`).

mod config;
mod greet;
mod shared;
mod tour;

use std::rc::Rc;
use std::time::Duration;

use proxy_wasm::hostcalls;
use proxy_wasm::traits::{Context, HttpContext, RootContext};
use proxy_wasm::types::{ContextType, LogLevel, MetricType};

use crate::config::Config;
use crate::greet::Greet;
use crate::tour::{Settings, Tour};

const TICK_PERIOD: Duration = Duration::from_millis(100);

proxy_wasm::main! {{
    proxy_wasm::set_log_level(LogLevel::Info);
    proxy_wasm::set_root_context(|_| Box::<Root>::default());
}}

/// The state of one filter on one worker. It creates a context for each request.
#[derive(Default)]
struct Root {
    /// `None` if the filter has no config.
    settings: Option<Rc<Settings>>,
}

impl Context for Root {}

impl RootContext for Root {
    /// Returning `false` rejects the config, which `skein apply` then reports.
    fn on_configure(&mut self, _size: usize) -> bool {
        let text = self.get_plugin_configuration().unwrap_or_default();
        if text.is_empty() {
            return true;
        }
        let config = match Config::parse(&text) {
            Ok(config) => config,
            Err(error) => {
                log::error!("{error}");
                return false;
            }
        };
        let Ok(requests) = hostcalls::define_metric(MetricType::Counter, "showcase_requests")
        else {
            return false;
        };
        self.settings = Some(Rc::new(Settings { config, requests }));
        self.set_tick_period(TICK_PERIOD);
        true
    }

    fn on_tick(&mut self) {
        shared::increment(self, shared::TICKS);
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _id: u32) -> Option<Box<dyn HttpContext>> {
        Some(match &self.settings {
            None => Box::new(Greet),
            Some(settings) => Box::new(Tour::new(settings.clone())),
        })
    }
}
