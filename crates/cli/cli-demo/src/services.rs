//! `skein demo --services`: a shop of four services on a secure three-node mesh.
//!
//! It runs the commands that a user would: `init`, `join`, `apply` and `run`. None needs root.

mod screen;
mod shop;
mod smoke;

use std::path::Path;
use std::time::Duration;

use cli_base::error::CommandError;
use cli_base::output::Output;

use super::layout::Layout;
use super::ports::Ports;
use super::steps::Steps;
use super::traffic::body_of;
use shop::Shop;

/// The pause between two visits to the shop, which give the dashboard something to show.
const VISIT_PAUSE: Duration = Duration::from_millis(200);

/// The shop's processes, and whether to check them unattended.
pub(crate) struct ServicesDemo {
    shop: Shop,
    is_smoke: bool,
}

impl ServicesDemo {
    /// Chooses the addresses and writes the files. Starts nothing.
    pub(crate) fn prepare(dir: &Path, ports: Ports, is_smoke: bool) -> Result<Self, CommandError> {
        // The other demo's nodes have no CA, so the two cannot share data directories.
        let dir = dir.join("services");
        std::fs::create_dir_all(&dir)?;
        let shop = Shop::prepare(Layout::for_dir(&dir, ports)?)?;
        Ok(Self { shop, is_smoke })
    }

    /// Starts the shop. Returns only on an error, or when the smoke test has passed.
    pub(crate) async fn run(&mut self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let mut steps = Steps::new(output);
        self.shop.start(&mut steps).await?;
        if self.is_smoke {
            smoke::run(&mut self.shop, &mut steps).await?;
            output.note("smoke test passed");
            return Ok(());
        }
        output.raw(screen::welcome(&self.shop).as_bytes())?;
        let layout = self.shop.layout();
        for node in (0..layout.nodes.len()).cycle() {
            // The user stops services and changes policies on purpose.
            let _ = body_of(layout.web(node), "/").await;
            tokio::time::sleep(VISIT_PAUSE).await;
        }
        Ok(())
    }

    /// Stops all processes.
    pub(crate) async fn stop(self) -> Result<(), CommandError> {
        self.shop.stop().await
    }
}
