"""The gRPC application. It runs on the check's event loop, so a case can open its gates directly."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator

import grpc

Context = grpc.aio.ServicerContext
# Both are indexed by the request message.
arrived: dict[bytes, asyncio.Event] = defaultdict(asyncio.Event)
released: dict[bytes, asyncio.Event] = defaultdict(asyncio.Event)


async def hold(key: bytes, _: Context) -> bytes:
    arrived[key].set()
    await released[key].wait()
    return key


async def watch(key: bytes, context: Context) -> AsyncIterator[bytes]:
    yield await hold(key, context)


async def chat(messages: AsyncIterator[bytes], _: Context) -> AsyncIterator[bytes]:
    async for message in messages:
        yield message


async def fail(message: bytes, context: Context) -> None:
    await context.abort(grpc.StatusCode.NOT_FOUND, message.decode(), context.invocation_metadata())


@contextlib.asynccontextmanager
async def serve(port: int) -> AsyncIterator[None]:
    methods = {
        "Hold": grpc.unary_unary_rpc_method_handler(hold),
        "Watch": grpc.unary_stream_rpc_method_handler(watch),
        "Chat": grpc.stream_stream_rpc_method_handler(chat),
        "Fail": grpc.unary_unary_rpc_method_handler(fail),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test.App", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        yield
    finally:
        for gate in released.values():
            gate.set()
        await server.stop(grace=5)
