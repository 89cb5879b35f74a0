// Calls test.Echo with each client library. Every message is a google.protobuf.StringValue.

import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { StringValueSchema as Schema } from "@bufbuild/protobuf/wkt";
import { createClient } from "@connectrpc/connect";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

const { GrpcWebClientBase, MethodDescriptor, MethodType } = module.exports;

function callWithGrpcWeb(format, url, name, request, { isUnary, headers, timeoutMs, onMessage }) {
  const path = `/test.Echo/${name}`;
  const type = isUnary ? MethodType.UNARY : MethodType.SERVER_STREAMING;
  const codec = [(message) => toBinary(Schema, message), (bytes) => fromBinary(Schema, bytes)];
  const method = new MethodDescriptor(path, type, Object, Object, ...codec);
  const metadata = { ...headers, ...(timeoutMs && { deadline: String(Date.now() + timeoutMs) }) };
  const client = new GrpcWebClientBase({ format });
  return new Promise((resolve) => {
    let trailer;
    const fail = (error) => resolve({ code: error.code, details: error.message });
    const succeed = () => resolve({ code: 0, trailer });
    const finish = (error, message) => {
      if (error) return fail(error);
      onMessage(message);
      succeed();
    };
    const stream = isUnary
      ? client.rpcCall(url + path, request, metadata, method, finish)
      : client.serverStreaming(url + path, request, metadata, method);
    if (!isUnary) stream.on("data", onMessage).on("error", fail).on("end", succeed);
    stream.on("status", (status) => (trailer = status.metadata["x-user"]));
  });
}

async function callWithConnect(baseUrl, name, request, { isUnary, headers, timeoutMs, onMessage }) {
  const parent = { typeName: "test.Echo" };
  const methodKind = isUnary ? "unary" : "server_streaming";
  const methods = [{ parent, name, localName: "call", methodKind, input: Schema, output: Schema }];
  const client = createClient({ ...parent, methods }, createGrpcWebTransport({ baseUrl }));
  let trailer;
  try {
    const response = client.call(request, { headers, timeoutMs, onTrailer: (all) => (trailer = all.get("x-user")) });
    for await (const message of isUnary ? [response] : response) onMessage(message);
    return { code: 0, trailer };
  } catch (error) {
    return { code: error.code, details: error.rawMessage };
  }
}

/** Returns the messages and the status of one call. `client` is "connect", or a format of grpc-web. */
export async function call(client, url, name, value = "", options = {}) {
  const messages = [];
  const onMessage = (message) => messages.push(message.value) === 1 && options.onFirstMessage?.();
  const parameters = [url, name, create(Schema, { value }), { ...options, onMessage }];
  const calling = client === "connect" ? callWithConnect(...parameters) : callWithGrpcWeb(client, ...parameters);
  const { trailer, ...status } = await calling;
  return { messages, ...status, ...(trailer && { trailer }) };
}

export async function callAll(client, url) {
  const unary = (name, value, options) => call(client, url, name, value, { isUnary: true, ...options });
  const large = "x".repeat(1 << 20);
  // The server sends its second message only after this. In the binary format, grpc-web waits for the whole response.
  const acknowledge = () => unary("Acknowledge", "a");
  if (client === "binary") await acknowledge();
  return {
    unary: await unary("Echo", "größe", { headers: { "x-user": "ann" } }),
    large: (await unary("Echo", large)).messages[0] === large,
    stream: await call(client, url, "Stream", "a", client === "binary" ? {} : { onFirstMessage: acknowledge }),
    "trailers-only": await unary("Fail"),
    "late error": await call(client, url, "Fail", "a"),
    "unknown method": (await unary("Unknown")).code,
    denied: (await unary("Denied")).code,
    "no upstream": (await unary("Down")).code,
    deadline: (await unary("Stall", "", { timeoutMs: 300 })).code,
  };
}
