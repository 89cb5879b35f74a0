// The services `api` and `billing`. It reports its caller, and serves every request, so only Skein can refuse one.
const http = require("node:http");

const server = http.createServer(({ headers }, response) => {
  const caller = headers["x-skein-caller"]?.split("/").pop();
  response.setHeader("content-type", "application/json");
  response.end(JSON.stringify({ caller, client: headers["x-client"] }));
});
server.listen(Number(process.argv[2]), "127.0.0.1");
