"""Many open streams or connections, which must neither fail nor keep a further client out."""

import asyncio

from clients import Request, Stream
from harness.checks import Failure
from model import Case, Group, Trial
from sessions import open_events, open_tcp

STREAMS, TCP_CONNECTIONS = 5000, 1100
# Also the streams of one connection, which every server allows.
BATCH = 100


async def event_streams(trial: Trial) -> None:
    request = Request(f"/app/events?key={trial.key}")
    streams: list[Stream] = []
    trial.cleanup.push_async_callback(trial.control, "release")
    while len(streams) < STREAMS:
        if trial.protocol == "h1":
            batch = [await trial.start(request) for _ in range(BATCH)]
        else:
            connection = await trial.connect()
            batch = [connection.start(request) for _ in range(BATCH)]
        try:
            for stream in batch:
                await open_events(stream)
        except Failure as error:
            raise Failure(f"with over {len(streams)} streams: {error}") from error
        streams += batch
    await (await trial.start(Request())).head(200)
    await trial.control("release")
    for stream in streams:
        await stream.expect(b"data: last\n\n")


async def tcp_connections(trial: Trial) -> None:
    exchanges = []
    try:
        while len(exchanges) < TCP_CONNECTIONS:
            exchanges.append(await open_tcp(trial))
    except (Failure, OSError) as error:
        raise Failure(f"with {len(exchanges)} connections: {error}") from error
    await asyncio.gather(*(exchange() for exchange in exchanges))


def cases() -> list[Case]:
    return [
        Case(f"crowd: {STREAMS} event streams and one more request", event_streams, group=Group.CROWD),
        Case(f"crowd: {TCP_CONNECTIONS} TCP connections", tcp_connections, ("tcp",), group=Group.CROWD),
    ]
