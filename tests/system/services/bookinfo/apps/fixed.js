// `details` and `ratings`: responds with the JSON object in its argument, and the address of its client.
const content = JSON.parse(process.argv[2]);

require("node:http")
  .createServer((request, response) => response.end(JSON.stringify({ ...content, client: request.socket.remoteAddress })))
  .listen(9080);
