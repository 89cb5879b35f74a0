//! The screen shown when the shop is ready. Every command on it can be pasted into a shell.

use std::fmt::Write;

use super::shop::{INSTANCES, SPARE_INSTANCE, Shop};

/// The welcome screen.
pub(super) fn welcome(shop: &Shop) -> String {
    let layout = shop.layout();
    let mut instances = String::new();
    for instance in &INSTANCES {
        let (service, version) = (instance.service, instance.version);
        let node = &layout.nodes[instance.node].name;
        // Writing to a String cannot fail.
        let _ = writeln!(instances, "  {service:<9} {version:<8} {node}");
    }
    format!(
        "
A shop of four services is ready on three nodes. All calls between them use mutual TLS.

  service   version  node
{instances}
Try this in another terminal:

  export SKEIN_DATA_DIR={data_dir} SKEIN_SERVICE_SOCKET={socket}
  alias skein={skein}

  curl {web}    # web calls catalog, cart and payments, which denies it
  skein services
  skein ui    # the dashboard shows who calls whom

  # call as one service, then as another
  skein run cart -- curl -s http://payments.skein/cards
  skein run web -- curl -s http://payments.skein/cards
  skein authz check web payments GET /cards
  skein authz suggest

  # move catalog's canary from a fifth of the calls to most of them
  skein explain http://catalog.skein/items
  sed 's/weight: 80/weight: 2/' {config} | skein apply -f - --wait

  # change catalog's settings: its instances restart one at a time, and no call fails
  sed 's/DISCOUNT: 5/DISCOUNT: 20/' {config} | skein apply -f - --rollout
  # this value crashes catalog: one instance tries it, and the change is reverted
  sed 's/DISCOUNT: 5/DISCOUNT: half/' {config} | skein apply -f - --rollout

  # stop an instance of catalog: it drains first, so no call fails
  kill {pid}

Press Ctrl-C to stop everything. Logs: {dir}
",
        data_dir = shop.data_dir(0).display(),
        socket = shop.socket(0),
        skein = shop.exe().display(),
        web = layout.web(0),
        config = layout.config.display(),
        pid = shop.pid(SPARE_INSTANCE).unwrap_or_default(),
        dir = layout.dir.display(),
    )
}
