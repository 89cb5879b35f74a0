// A Node application that knows nothing of Skein. It exits when it loses Redis, and a request can crash it.
const { existsSync } = require("node:fs");
const { basename } = require("node:path");

const { CACHE_MB, PORT, REDIS_PASSWORD } = process.env;
const state = { pid: process.pid, release: basename(__dirname), cache: CACHE_MB, password: REDIS_PASSWORD };

const server = require("node:http").createServer((request, response) => {
  if (request.url === "/crash") {
    Promise.reject(new Error("an unhandled rejection"));
  }
  response.end(JSON.stringify(state));
});

const redis = require("node:net").connect(6379, "queue.skein");
redis.write(`AUTH ${REDIS_PASSWORD}\r\n`);
redis.on("close", () => process.exit(1));
redis.once("data", (reply) => {
  if (!String(reply).startsWith("+OK") || existsSync("broken")) {
    process.exit(1);
  }
  server.listen(Number(PORT), "127.0.0.1", () => console.log(`started ${JSON.stringify(state)}`));
});

// Nothing parses CACHE_MB until the cache is full.
setInterval(() => existsSync("../../cache-full") && Number.isNaN(Number(CACHE_MB)) && process.exit(1), 100);

// A second SIGTERM would end the clean-up.
process.once("SIGTERM", () => {
  setTimeout(() => {
    console.log("cleaned up");
    process.exit(0);
  }, 1500);
});
