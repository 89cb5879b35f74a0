// Workers with the npm package etcd3 and its default fault handling. Each job has its own client: in a shared one,
// the writes would renew the token, and hide what happens to a program that only holds a lock.
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const { argv, env } = process;
const TTL = 10;

async function forever(job) {
  for (;;) {
    const client = new Etcd3({
      hosts: env.ETCDCTL_ENDPOINTS.split(","),
      credentials: { rootCertificate: readFileSync(env.ETCDCTL_CACERT) },
      auth: { username: env.ETCDCTL_USER, password: env.ETCDCTL_PASSWORD },
      defaultCallOptions: ({ isStream }) => (isStream ? {} : { deadline: Date.now() + 5000 }),
    });
    await job(client).catch((error) => console.error(String(error)));
    client.close();
    await sleep(1000);
  }
}

async function untilLost(lease) {
  let reason;
  lease.on("keepaliveFailed", (error) => (reason = error));
  await once(lease, "lost");
  console.error(`lost a lease after ${reason}`);
}

function work(worker) {
  forever(async (client) => {
    for (let number = 1; ; number++) {
      const error = await client.put(`/app/writes/${worker}/${number}`).value("value").then(() => "", String);
      console.log(`${worker} write ${number} ${error.replaceAll("\n", " ")}`);
      await sleep(2000);
    }
  });

  let revision = 0;
  forever(async (client) => {
    const watcher = client.watch().key("/app/config/feed").startRevision(revision + 1).watcher();
    watcher.on("put", (row) => {
      revision = Number(row.mod_revision);
      console.log(`${worker} event ${row.version}`);
    });
    await once(watcher, "end");
  });

  forever(async (client) => {
    const lease = client.lease(TTL);
    await lease.put(`/app/leases/${worker}`).value("value");
    await untilLost(lease);
  });

  forever(async (client) => {
    const lock = await client.lock(`/locks/${worker}`).ttl(TTL).acquire();
    await untilLost(lock.lease);
  });
}

argv.slice(2).forEach((worker, index) => setTimeout(work, 300 * index, worker));
