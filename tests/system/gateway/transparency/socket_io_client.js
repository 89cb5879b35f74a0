// Connects to URL with TRANSPORTS, and prints "connected". When its input ends, it waits until the server has sent two
// pings and echoed a message, and prints "done". It never reconnects.

const { io } = require("socket.io-client");

const [url, list] = process.argv.slice(2);
const transports = list.split(",");
const socket = io(url, { transports, reconnection: false, timeout: 90_000 });

function finish(result) {
  console.log(result);
  process.exit();
}

socket.on("connect", () => console.log("connected"));
socket.on("connect_error", (error) => finish(`${error.message}: ${error.description?.message ?? error.description}`));
socket.on("disconnect", (reason, details) => finish(`disconnected: ${reason} ${details?.description ?? ""}`));

const pinged = new Promise((resolve) => socket.io.once("ping", () => socket.io.once("ping", resolve)));
process.stdin.resume().on("end", async () => {
  await pinged;
  const reply = await socket.emitWithAck("echo", "größe");
  const transport = socket.io.engine.transport.name;
  finish(reply === "größe" && transport === transports.at(-1) ? "done" : `received ${reply} by ${transport}`);
});
