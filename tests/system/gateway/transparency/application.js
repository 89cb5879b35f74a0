// The application: socket.io, the routes below /app/, and an echo of every other request. A second port echoes TCP.
//
// A slow route waits at a gate that its `key` names. The check opens the gate, so no case depends on a timer here.

const crypto = require("node:crypto");
const http = require("node:http");
const net = require("node:net");
const { Server } = require("socket.io");
const { WebSocketServer } = require("ws");

const [httpPort, tcpPort] = process.argv.slice(2).map(Number);
const ignore = () => {};
const signals = new Map();

function signal(name) {
  if (!signals.has(name)) {
    const it = {};
    it.raised = new Promise((resolve) => (it.raise = resolve));
    signals.set(name, it);
  }
  return signals.get(name);
}

function gate(key) {
  signal(`arrived ${key}`).raise();
  return signal(`released ${key}`).raised;
}

function echo(request, response, ready) {
  const hash = crypto.createHash("sha256");
  request.on("data", (data) => hash.update(data));
  request.on("end", async () => {
    await ready;
    const { method, url, rawHeaders } = request;
    response.end(JSON.stringify({ method, target: url, fields: rawHeaders, digest: hash.digest("hex") }));
  });
}

const routes = {
  arrived: (request, response, { key }) => signal(`arrived ${key}`).raised.then(() => response.end()),
  release(request, response, { key }) {
    signal(`released ${key}`).raise();
    response.end();
  },
  hold: (request, response, { key }) => echo(request, response, gate(key)),
  events(request, response, { key }) {
    // Without the close, the proxies' idle connections would use up this process's descriptors.
    response.writeHead(200, { "content-type": "text/event-stream", "x-accel-buffering": "no", connection: "close" });
    response.write("data: first\n\n");
    gate(key).then(() => response.end("data: last\n\n"));
  },
  duplex(request, response) {
    response.writeHead(200, { "x-accel-buffering": "no" });
    request.pipe(response);
  },
  respond(request, response, { spec }) {
    const { status, fields, size, hints } = JSON.parse(spec);
    if (hints) response.writeEarlyHints({ link: "</a.css>; rel=preload" });
    const expanded = fields.flatMap(([name, value, repeats = 1, copies = 1]) =>
      Array(copies).fill([name, value.repeat(repeats)]),
    );
    response.writeHead(status, expanded.flat()).end(Buffer.alloc(size, "x"));
  },
};

function handle(request, response) {
  const [, name, query] = request.url.match(/^\/app\/(\w+)\??(.*)/) ?? [];
  (routes[name] ?? echo)(request, response, name && Object.fromEntries(new URLSearchParams(query)));
}

// Node's own limits and timeouts would hide those of the proxies.
const server = http.createServer({ maxHeaderSize: 1 << 20, requestTimeout: 0, keepAliveTimeout: 0 }, handle);
server.maxHeadersCount = 0;

// Node's parser rejects bytes above 127 in a target, which most other servers accept.
server.on("clientError", (error, socket) => {
  const [line, ...lines] = (error.rawPacket?.toString("latin1") ?? "").trimEnd().split("\r\n");
  if (!/[\x80-\xff]/.test(line)) return socket.destroy();
  const [method, target] = line.split(" ");
  const fields = lines.flatMap((it) => it.split(/: (.*)/, 2));
  const body = JSON.stringify({ method, target, fields, digest: crypto.createHash("sha256").digest("hex") });
  socket.end(`HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: ${Buffer.byteLength(body)}\r\n\r\n${body}`);
});

const io = new Server(server, { destroyUpgrade: false });
io.on("connection", (socket) => socket.on("echo", (message, reply) => reply(message)));

const webSockets = new WebSocketServer({ noServer: true });
server.on("upgrade", (request, socket, head) => {
  socket.on("error", ignore);
  if (request.url.startsWith("/socket.io/")) return;
  if (request.url === "/app/websocket") {
    webSockets.handleUpgrade(request, socket, head, (peer) => {
      peer.on("error", ignore).on("message", (data) => peer.send(data));
    });
  } else if (request.url === "/app/upgrade") {
    const protocol = request.headers.upgrade;
    socket.write(`HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: ${protocol}\r\n\r\n`);
    socket.pipe(socket);
  } else {
    socket.end("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
  }
});

const tcp = net.createServer((socket) => socket.on("error", ignore).pipe(socket));
const address = (port) => ({ port, host: "127.0.0.1", backlog: 4096 });
tcp.listen(address(tcpPort), () => server.listen(address(httpPort), () => console.log("listening")));
