// The services `api`, which speaks HTTP/2, and `billing`. It reports its caller, echoes gRPC calls, and serves every
// request, so only Skein can refuse one.
const { buffer } = require("node:stream/consumers");

const [protocol, port] = process.argv.slice(2);

const server = require(`node:${protocol}`).createServer((request, response) => {
  const { headers } = request;
  if (headers["content-type"]?.match(/^application\/grpc($|\+)/)) {
    response.setHeader("content-type", "application/grpc");
    response.addTrailers({ "grpc-status": "0" });
    buffer(request).then((body) => response.end(body), () => response.destroy());
    return;
  }
  const caller = headers["x-skein-caller"]?.split("/").pop();
  response.setHeader("content-type", "application/json");
  response.end(JSON.stringify({ caller, client: headers["x-client"], forged: headers["x-forwarded-prefix"] }));
});
server.listen(Number(port), "127.0.0.1");
