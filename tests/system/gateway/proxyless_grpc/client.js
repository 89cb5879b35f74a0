// Serves GET /HOST/SERVICE/METHOD by calling that method on one channel to xds:///HOST.

const http = require("node:http");
const grpc = require("@grpc/grpc-js");

require("@grpc/grpc-js-xds").register();

const channels = {};
const identity = (bytes) => bytes;

http
  .createServer((request, response) => {
    const [, host, method] = request.url.match(/^\/([^/]+)(.*)/);
    channels[host] ??= new grpc.Client(`xds:///${host}`, grpc.credentials.createInsecure());
    const metadata = new grpc.Metadata();
    metadata.set("x-user", request.headers["x-user"]);
    channels[host].makeUnaryRequest(method, identity, identity, Buffer.alloc(0), metadata, (error, message) => {
      response.end(error ? grpc.status[error.code] : message.subarray(2));
    });
  })
  .listen(Number(process.argv[2]), "127.0.0.1", () => console.log("listening"));
