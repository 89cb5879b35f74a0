"""Long requests: each kind is opened, paused, and must then go on. The table crosses the kinds with the pauses."""

import asyncio
import base64
import os
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

import grpc
import grpc_application
from clients import IP, Closed, Request, Stream
from harness.checks import check, check_equal
from model import HTTP, Case, Defence, Group, Trial, first

H1, GRPC, TCP = ("h1",), ("grpc",), ("tcp",)
# Longer than the 5 minutes, and the 30 s of draining, after which proxies commonly give up.
QUIET_SECONDS, AFTER_CHANGE_SECONDS = 320, 45


async def response(trial: Trial, body: bytes = b"") -> None:
    stream = await trial.start(Request(f"/app/hold?key={trial.key}", "POST" if body else "GET", length=len(body)))
    if body:
        await stream.send(body, end=True)
    head = asyncio.ensure_future(stream.head(200))
    trial.cleanup.callback(head.cancel)
    await first(trial.control("arrived"), asyncio.shield(head))
    await first(trial.pause(), asyncio.shield(head))
    await trial.control("release")
    await head
    await stream.body()


async def long_polling(trial: Trial) -> None:
    for _ in range(3):
        trial.key += "0"
        await response(trial)


async def upload(trial: Trial) -> None:
    stream = await trial.start(Request("/", "POST", length=10))
    await stream.send(b"first")
    # nginx buffers the body, so the application cannot report that the request is in flight.
    await asyncio.sleep(3)
    await trial.pause()
    if stream.events.empty():
        await stream.send(b"-last", end=True)
    await stream.head(200)


async def open_events(stream: Stream) -> Stream:
    await stream.head(200)
    await stream.expect(b"data: first\n\n")
    return stream


async def event_stream(trial: Trial) -> None:
    stream = await open_events(await trial.start(Request(f"/app/events?key={trial.key}")))
    await trial.pause()
    await trial.control("release")
    await stream.expect(b"data: last\n\n")


async def converse(trial: Trial, stream: Stream, message: bytes, reply: bytes) -> None:
    await stream.head(101 if trial.protocol == "h1" else 200)
    await stream.send(message)
    await stream.expect(reply)
    await trial.pause()
    # Otherwise the stream has ended, and its event has the reason.
    if stream.events.empty():
        await stream.send(message)
    await stream.expect(reply)


async def websocket(trial: Trial) -> None:
    fields = [("sec-websocket-version", "13")]
    fields += [("sec-websocket-key", base64.b64encode(os.urandom(16)).decode())] if trial.protocol == "h1" else []
    stream = await trial.start(Request("/app/websocket", fields=fields, upgrade="websocket"))
    # A binary frame whose mask is zero, and its echo (RFC 6455, 5.2).
    await converse(trial, stream, b"\x82\x82\0\0\0\0hi", b"\x82\x02hi")


async def upgrade(trial: Trial, protocol: str = "SPDY/3.1") -> None:
    await converse(trial, await trial.start(Request("/app/upgrade", "POST", upgrade=protocol)), b"hi", b"hi")


async def socket_io(trial: Trial, transports: str) -> None:
    command = ["node", Path(__file__).with_name("socket_io_client.js"), f"http://{IP}:{trial.port}", transports]
    client = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    trial.cleanup.callback(lambda: client.returncode is None and client.stdin.close())
    line = (await client.stdout.readline()).decode().strip()
    check(line == "connected", line)
    await trial.pause()
    client.stdin.close()
    line = (await client.stdout.readline()).decode().strip()
    check(line == "done", line)


async def open_tcp(trial: Trial) -> Callable[[], Awaitable[None]]:
    """Returns a function that exchanges one more message."""
    reader, writer = await asyncio.open_connection(IP, trial.port)
    trial.cleanup.callback(writer.transport.abort)

    async def exchange() -> None:
        writer.write(b"hi\n")
        if await reader.readline() != b"hi\n":
            raise Closed("the connection was closed")

    await exchange()
    return exchange


async def tcp_session(trial: Trial) -> None:
    exchange = await open_tcp(trial)
    await trial.pause()
    await exchange()


async def channel(trial: Trial) -> grpc.aio.Channel:
    options = [("grpc.use_local_subchannel_pool", 1)]
    return await trial.cleanup.enter_async_context(grpc.aio.insecure_channel(f"{IP}:{trial.port}", options))


async def pass_gate(trial: Trial, reply: Awaitable[bytes]) -> None:
    key, result = trial.key.encode(), asyncio.ensure_future(reply)
    await first(grpc_application.arrived[key].wait(), asyncio.shield(result))
    await first(trial.pause(), asyncio.shield(result))
    grpc_application.released[key].set()
    check_equal("the reply", await result, key)


async def grpc_call(trial: Trial, deadline: int | None = None) -> None:
    await pass_gate(trial, (await channel(trial)).unary_unary("/test.App/Hold")(trial.key.encode(), timeout=deadline))


async def grpc_watch(trial: Trial) -> None:
    await pass_gate(trial, (await channel(trial)).unary_stream("/test.App/Watch")(trial.key.encode()).read())


async def grpc_stream(trial: Trial) -> None:
    paused = asyncio.Event()

    async def messages():
        yield b"first"
        await paused.wait()
        yield b"last"

    call = (await channel(trial)).stream_stream("/test.App/Chat")(messages())
    check_equal("the first message", await call.read(), b"first")
    await trial.pause()
    paused.set()
    check_equal("the remaining messages", [await call.read(), await call.read()], [b"last", grpc.aio.EOF])


async def grpc_expiry(trial: Trial) -> None:
    call = (await channel(trial)).unary_unary("/test.App/Hold")(trial.key.encode(), timeout=trial.case.seconds)
    check_equal("the status", await call.code(), grpc.StatusCode.DEADLINE_EXCEEDED)
    check(trial.key.encode() in grpc_application.arrived, "the call did not arrive")
    # The client's own timer, and any that is derived from it, may round; a proxy's default is far shorter.
    check(call.time_remaining() < 2, "the call ended before its deadline")


async def grpc_error(trial: Trial) -> None:
    call = (await channel(trial)).unary_unary("/test.App/Fail")("größe".encode(), metadata=[("a-bin", b"\0\xff")])
    found = await call.code(), await call.details(), dict(iter(await call.trailing_metadata())).get("a-bin")
    check_equal("the error", found, (grpc.StatusCode.NOT_FOUND, "größe", b"\0\xff"))


async def continues_or_closes(trial: Trial, kind: Callable[[Trial], Awaitable[None]]) -> None:
    """A proxy that stops cannot keep an endless stream, but must not leave its client waiting."""
    try:
        await kind(trial)
    except (Closed, ConnectionError, grpc.aio.AioRpcError):
        if not trial.has_paused:
            raise


def cases() -> Iterator[Case]:
    post = partial(response, body=b"order")
    finite = [("POST", post, HTTP), ("upload", upload, HTTP), ("gRPC call", grpc_call, GRPC)]
    endless = [
        ("event stream", event_stream, HTTP),
        ("WebSocket", websocket, HTTP),
        ("SPDY upgrade", upgrade, H1),
        ("gRPC stream", grpc_stream, GRPC),
        ("TCP session", tcp_session, TCP),
    ]
    for name, kind, protocols in endless:
        for seconds in (17, QUIET_SECONDS):
            yield Case(f"quiet: {name} for {seconds} s", kind, protocols, seconds)
        yield Case(
            f"stop: {name} continues or closes", partial(continues_or_closes, kind=kind), protocols, 12, Group.STOP
        )
    for name, kind, protocols in [*finite, *endless]:
        yield Case(f"change: {name}", kind, protocols, AFTER_CHANGE_SECONDS, Group.CHANGE)
    for name, kind, protocols in [*finite, ("download", event_stream, HTTP)]:
        yield Case(f"stop: {name} that takes 4 s", kind, protocols, 4, Group.STOP)
    for seconds in (17, 65, QUIET_SECONDS):
        defence = Defence.STALLED_REQUESTS if seconds == QUIET_SECONDS else None
        yield Case(f"slow: response after {seconds} s", response, HTTP, seconds, defence=defence)
        yield Case(f"slow: upload that pauses for {seconds} s", upload, HTTP, seconds, defence=defence)
    yield Case("slow: three long polls of 25 s", long_polling, HTTP, 25)
    for transports in ("polling", "websocket", "polling,websocket"):
        client = partial(socket_io, transports=transports)
        yield Case(f"socket.io: {transports}, for two pings", client, H1, 50)
        yield Case(f"change: socket.io by {transports}", client, H1, AFTER_CHANGE_SECONDS, Group.CHANGE)
    yield Case("upgrade: tcp, as in `docker attach`", partial(upgrade, protocol="tcp"), H1)
    yield Case("upgrade: h2c", partial(upgrade, protocol="h2c"), H1, defence=Defence.UPGRADES)
    yield Case("grpc: call of 17 s with a deadline of 60 s", partial(grpc_call, deadline=60), GRPC, 17)
    yield Case("grpc: call of 65 s without a deadline", grpc_call, GRPC, 65)
    yield Case("grpc: call of 320 s with a deadline of 600 s", partial(grpc_call, deadline=600), GRPC, QUIET_SECONDS)
    yield Case("grpc: watch whose first event takes 17 s", grpc_watch, GRPC, 17)
    yield Case("grpc: deadline of 25 s that expires", grpc_expiry, GRPC, 25)
    yield Case("grpc: error with binary metadata", grpc_error, GRPC)
