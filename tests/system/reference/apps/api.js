// The services `api`, which speaks HTTP/2, and `billing`. It reports its caller, echoes gRPC calls, and serves every
// request, so only Skein can refuse one.
const { appendFileSync, existsSync, readFileSync } = require("node:fs");
const { buffer } = require("node:stream/consumers");

const [protocol, port] = process.argv.slice(2);
const { API_TOKEN, AUTHORIZATION, CURRENCY, SCHEME, SKEIN_SETTINGS_DIR } = process.env;

if (protocol === "http2") {
  const { generation } = JSON.parse(readFileSync(`${SKEIN_SETTINGS_DIR}/api.json`, "utf8"));
  appendFileSync("api-starts", `${generation} ${CURRENCY}\n`);
  // Throws unless it is a currency code.
  new Intl.NumberFormat("en", { style: "currency", currency: CURRENCY });
}

// A bad release fails one path, which the steady clients do not use.
const brokenPath = existsSync("broken") ? "/v1/report" : null;

const server = require(`node:${protocol}`).createServer((request, response) => {
  const { headers } = request;
  if (headers["content-type"]?.match(/^application\/grpc($|\+)/)) {
    response.setHeader("content-type", "application/grpc");
    response.addTrailers({ "grpc-status": "0" });
    buffer(request).then((body) => response.end(body), () => response.destroy());
    return;
  }
  if (request.url === brokenPath) {
    response.statusCode = 500;
    response.end();
    return;
  }
  const caller = headers["x-skein-caller"]?.split("/").pop();
  response.setHeader("content-type", "application/json");
  const hasToken = [AUTHORIZATION, `${SCHEME} ${API_TOKEN}`].every((it) => it === headers.authorization);
  response.setHeader("x-has-token", String(hasToken));
  response.end(JSON.stringify({ caller, client: headers["x-client"], forged: headers["x-forwarded-prefix"] }));
});
server.listen(Number(port), "127.0.0.1");
