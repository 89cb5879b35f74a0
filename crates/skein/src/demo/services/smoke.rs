//! `skein demo --services --smoke`: checks identities, the policy, the canary and draining.

use std::cell::Cell;

use futures_util::future::try_join_all;

use super::shop::{SPARE_INSTANCE, Shop};
use crate::demo::steps::Steps;
use crate::error::CommandError;

/// What every page shows: each service knows its caller, and only cart may call payments.
const EXPECTED: [&str; 5] = [
    "hello from web v1 on n1, called by spiffe://demo/edge",
    "GET http://catalog.skein/items: 200 hello from catalog v",
    "200 hello from cart v1 on n2, called by spiffe://demo/ns/default/service/web",
    "200 hello from payments v1 on n3, called by spiffe://demo/ns/default/service/cart",
    "\n  GET http://payments.skein/cards: 403",
];
const VISITS: usize = 30;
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
    stop_instance(shop).await?;
    steps.done("an instance stops without a failed call");
    Ok(())
}

/// Stops one of catalog's instances while the shop has visitors.
async fn stop_instance(shop: &mut Shop) -> Result<(), CommandError> {
    let process = shop.take_instance(SPARE_INSTANCE);
    let process = process.ok_or_else(|| CommandError::failed("the instance is not running"))?;
    let is_stopped = Cell::new(false);
    let stop = async {
        process.stop().await?;
        is_stopped.set(true);
        Ok(())
    };
    let visits = async {
        while !is_stopped.get() {
            visit(shop, 0).await?;
        }
        visit(shop, 0).await
    };
    tokio::try_join!(visits, stop).map(drop)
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
