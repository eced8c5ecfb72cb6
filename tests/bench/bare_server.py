"""An aiohttp application that accepts heartbeats and lookups, for the tests of the load driver."""

import msgspec
from aiohttp import web

from bench.api.driver import JSON, MSGPACK
from coordinator.api.schemas.data_plane import HeartbeatRequest, HeartbeatResponse, OwnerResponse

PATH = "/v1/namespaces/{ns}"


def make_app() -> web.Application:
    decode = msgspec.json.Decoder(HeartbeatRequest).decode
    unpack = msgspec.msgpack.Decoder(HeartbeatRequest).decode
    encode = msgspec.json.Encoder().encode
    pack = msgspec.msgpack.Encoder().encode
    headers = {"Content-Type": JSON}
    owners: dict[str, str] = {}

    async def heartbeat(request: web.Request) -> web.Response:
        is_msgpack = request.headers["Content-Type"] == MSGPACK
        report = (unpack if is_msgpack else decode)(await request.read())
        for key in report.shards or ():
            owners[key] = report.incarnation
        response = HeartbeatResponse(
            lease_ttl_s=10.0, heartbeat_interval_s=2.0, status="active", cursor="bare:1", term=1
        )
        if is_msgpack:
            return web.Response(body=pack(response), headers={"Content-Type": MSGPACK})
        return web.Response(body=encode(response), headers=headers)

    async def owner(request: web.Request) -> web.Response:
        key = request.match_info["key"]
        response = OwnerResponse(
            namespace=request.match_info["ns"],
            key=key,
            executor=owners.get(key, "nobody"),
            address="",
            host="",
            epoch=1,
            state="owned",
            next=None,
            cursor="bare:1",
        )
        return web.Response(body=encode(response), headers=headers)

    app = web.Application(client_max_size=16 << 20)
    app.router.add_post(PATH + "/executors/{executor}/heartbeat", heartbeat)
    app.router.add_get(PATH + "/shards/{key}/owner", owner)
    return app
