//! `skein demo --services --smoke`: checks identities, the policy, the canary, settings and draining.

use std::cell::Cell;
use std::time::Duration;

use cli_base::error::CommandError;
use futures_util::future::try_join_all;

use super::shop::{INSTANCES, SPARE_INSTANCE, Shop};
use crate::steps::Steps;

/// What every page shows: each service knows its caller, and only cart may call payments.
const EXPECTED: [&str; 5] = [
    "hello from web v1 on n1, called by spiffe://demo/edge",
    "GET http://catalog.skein/items: 200 hello from catalog v",
    "200 hello from cart v1 on n2, called by spiffe://demo/ns/default/service/web",
    "200 hello from payments v1 on n3, called by spiffe://demo/ns/default/service/cart",
    "\n  GET http://payments.skein/cards: 403",
];
const VISITS: usize = 30;
const VISIT_PAUSE: Duration = Duration::from_millis(20);
/// The canary's share is a fifth, so it exceeds this by chance once in 30 million runs. That it gets
/// calls at all is a condition of the shop's start.
const ON_CANARY_MAX: usize = 19;

/// Runs the checks on a shop that has started.
pub(super) async fn run(shop: &mut Shop, steps: &mut Steps<'_, '_>) -> Result<(), CommandError> {
    let mut pages = Vec::new();
    while pages.len() < VISITS {
        let nodes = 0..shop.layout().nodes.len();
        pages.extend(try_join_all(nodes.map(|node| visit(shop, node))).await?);
    }
    let on_canary = pages.iter().filter(|it| it.contains("catalog v2")).count();
    steps.done("each service knows its caller");
    steps.done("payments accepts cart and denies web");
    let share = format!("the canary gets {on_canary} of {VISITS} calls");
    if on_canary > ON_CANARY_MAX {
        return Err(CommandError::failed(share));
    }
    steps.done(&share);
    while_visited(shop, change_settings(shop, steps)).await?;
    stop_instance(shop).await?;
    steps.done("an instance stops without a failed call");
    Ok(())
}

/// Applies a discount that catalog accepts, and stages one that crashes it.
async fn change_settings(shop: &Shop, steps: &mut Steps<'_, '_>) -> Result<(), CommandError> {
    let config = std::fs::read_to_string(&shop.layout().config)?;
    let file = shop.layout().dir.join("changed.yaml").display().to_string();
    let write = |discount: &str| {
        let line = format!("DISCOUNT: {discount}");
        std::fs::write(&file, config.replace("DISCOUNT: 5", &line))
    };
    write("20")?;
    let applied = shop.client(&["apply", "-f", &file, "--wait"]).await;
    applied.map_err(CommandError::failed)?;
    let step = "new settings reach catalog's instances without a failed call";
    until_discounted(shop, step, steps).await?;

    write("half")?;
    let roll_out = ["apply", "-f", &file, "--rollout", "-o", "json"];
    match shop.client(&roll_out).await {
        Err(text) if is_reverted(&text) => {}
        Ok(text) | Err(text) => {
            let message = format!("settings that crash catalog were not reverted: {text}");
            return Err(CommandError::failed(message));
        }
    }
    until_discounted(shop, "settings that crash catalog are reverted", steps).await
}

/// Whether a command with `-o json` failed with the reason `reverted`. Its error is the last line.
fn is_reverted(stderr: &str) -> bool {
    let last = stderr.lines().next_back().unwrap_or_default();
    serde_json::from_str::<serde_json::Value>(last)
        .is_ok_and(|it| it["error"]["reason"] == "reverted")
}

/// Waits until each of catalog's instances has responded with the new discount.
async fn until_discounted(
    shop: &Shop,
    step: &str,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let catalog = (0..INSTANCES.len()).filter(|it| INSTANCES[*it].service == "catalog");
    let mut missing = Vec::from_iter(catalog.map(|it| format!("{} (20% off)", shop.title(it))));
    let all_respond = async || {
        let page = shop.page(0).await;
        missing.retain(|text| !page.contains(text));
        missing.is_empty()
    };
    steps.until(step, all_respond).await
}

/// Stops one of catalog's instances while the shop has visitors.
async fn stop_instance(shop: &mut Shop) -> Result<(), CommandError> {
    let process = shop.take_instance(SPARE_INSTANCE);
    let process = process.ok_or_else(|| CommandError::failed("the instance is not running"))?;
    let stop = async {
        process.stop().await?;
        Ok(())
    };
    while_visited(shop, stop).await
}

/// Runs `operation`, and fails if a visit fails in the meantime or right afterwards.
async fn while_visited(
    shop: &Shop,
    operation: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let is_done = Cell::new(false);
    let operation = async { operation.await.map(|()| is_done.set(true)) };
    let visits = async {
        while !is_done.get() {
            visit(shop, 0).await?;
            tokio::time::sleep(VISIT_PAUSE).await;
        }
        visit(shop, 0).await
    };
    tokio::try_join!(visits, Box::pin(operation)).map(drop)
}

/// Returns the front page, if it is as expected.
async fn visit(shop: &Shop, node: usize) -> Result<String, CommandError> {
    let page = shop.page(node).await;
    match EXPECTED.iter().find(|part| !page.contains(**part)) {
        Some(part) => Err(CommandError::failed(format!(
            "the shop's page lacks {part:?}: {page:?}"
        ))),
        None => Ok(page),
    }
}
