// Clients of the store, with the npm package etcd3 and a password. Each writes through one server, so that a broken
// server cannot hide behind the others. clients.py describes the arguments and the output.
const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3, GRPCUnavailableError } = require("etcd3");

// Without another server to turn to, a write has to wait until a restarted one has opened its store.
const TIMEOUT_SECONDS = 2 * Number(process.env.TIMEOUT_SECONDS);
const CA = readFileSync("ca.pem");
const ONCE = { execute: (call) => call() };

const now = () => Number(process.hrtime.bigint()) / 1e9;

function connect(address) {
  return new Etcd3({
    hosts: `https://${address.replaceAll(".", "-")}.internal:2379`,
    credentials: { rootCertificate: CA },
    auth: { username: "shop", password: readFileSync("shop.password", "utf8") },
    defaultCallOptions: () => ({ deadline: Date.now() + TIMEOUT_SECONDS * 1000 }),
    // The library's circuit breaker and back-off would prolong an outage, and its retries would hide errors.
    faultHandling: { global: ONCE, host: () => ONCE },
    grpcOptions: {
      "grpc.use_local_subchannel_pool": 1,
      "grpc.max_reconnect_backoff_ms": 1000,
      // As behind a load balancer, the certificate must be valid for the servers' shared name.
      "grpc.ssl_target_name_override": "store.internal",
    },
  });
}

// Returns a function that gives a client of the place's current machine.
function follow(place) {
  let store, connected;
  return () => {
    const address = JSON.parse(readFileSync("addresses.json"))[place];
    if (address !== connected) {
      store?.close();
      [store, connected] = [connect(address), address];
    }
    return store;
  };
}

// As with etcd, a write may have to be repeated after a leader change or on a new connection.
async function write(store, order, deadline) {
  for (;;) {
    try {
      return await store().put(`/shop/orders/${order}`).value(order).options({ deadline });
    } catch (error) {
      if (!(error instanceof GRPCUnavailableError)) throw error;
      if (Date.now() > deadline) throw new Error(`timed out: ${error.message}`, { cause: error });
      await sleep(250);
    }
  }
}

async function run({ name, place, pause }) {
  const store = follow(place);
  for (;;) {
    const [order, started] = [randomUUID(), now()];
    const error = await write(store, order, Date.now() + TIMEOUT_SECONDS * 1000).then(() => "", String);
    console.log(JSON.stringify([name, started, now(), order, error]));
    await sleep(pause * 1000);
  }
}

JSON.parse(process.argv[2]).forEach(run);
