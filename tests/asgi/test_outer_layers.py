"""What a forwarded request keeps of the server's scope, and of the middleware around ours."""

import contextlib
from datetime import date
from types import SimpleNamespace
from uuid import UUID

import channels.auth
import channels.sessions
import litestar
import pytest
from fastapi import FastAPI, Request
from litestar.middleware import (
    AbstractAuthenticationMiddleware,
    AuthenticationResult,
    DefineMiddleware,
)
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.middleware.sessions import SessionMiddleware
from starlette.responses import JSONResponse

from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.link.scope_identity import add_placeholders
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


async def serve_on_both(workers, build, path, **server_options):
    """Serve `build(options)` as "a", which gets the key of `path`, and as "b"."""
    await workers.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
    for name in "ab":
        await workers.serve(name, build(workers.join_options(name)), **server_options)
        await workers.get(path, via=name)
    await until(lambda: workers["b"].counts.forwarded)


@pytest.mark.heavy
@pytest.mark.parametrize("prefix", ["", "/api"])
@pytest.mark.parametrize("rest", ["members", "api-keys", "api/members"])
async def test_litestar_removes_the_root_path_once(workers: WebWorkers, prefix, rest):
    path = f"{prefix}/teams/apiary/{rest}"

    def build(options):
        @litestar.get(f"{prefix}/teams/{{team:str}}/{rest}")
        async def of_team(request: litestar.Request) -> list[str]:
            return [request.state.shard.key, request.scope["path"]]

        layer = DefineMiddleware(ShardMiddleware, key=f"{prefix}/teams/{{team}}", **options)
        return litestar.Litestar([of_team], middleware=[layer], logging_config=None)

    await serve_on_both(workers, build, path, root_path="/api")
    assert [await workers.get_json(path, via=via) for via in "ab"] == [["apiary", path]] * 2


async def test_a_replaced_value_never_arrives_as_the_default_of_the_lifespan(workers: WebWorkers):
    @contextlib.asynccontextmanager
    async def lifespan(_app):
        yield {"language": "en", "account": "nobody", "pool": range(3)}

    def build(options):
        app = FastAPI(lifespan=lifespan)
        app.add_middleware(ShardMiddleware, key="/k/{key}", **options)

        @app.middleware("http")
        async def replace(request: Request, call_next):
            request.state.language, request.state.account = "fr", range(1)
            return await call_next(request)

        @app.get("/k/x")
        async def describe(request: Request):
            names = "language", "account", "pool"
            return [str(getattr(request.state, name, "missing")) for name in names]

        return app

    await serve_on_both(workers, build, "/k/x")
    assert await workers.get_json("/k/x", via="a") == ["fr", "range(0, 1)", "range(0, 3)"]
    assert await workers.get_json("/k/x", via="b") == ["fr", "missing", "range(0, 3)"]


def in_fastapi(name):
    app = FastAPI()

    @app.get("/k/x")
    async def read(request: Request):
        return str(getattr(request, name))

    return app


def in_litestar(name):
    @litestar.get("/k/x")
    async def read(request: litestar.Request) -> str:
        return str(getattr(request, name))

    return litestar.Litestar([read], logging_config=None)


def responding_with(read):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            return await JSONResponse(read(scope))(scope, receive, send)
        return await FastAPI()(scope, receive, send)

    return app


async def serve_behind(workers, values, build_inner):
    """Serve an application behind a layer that adds `values` to each scope."""

    def build(options):
        app = ShardMiddleware(build_inner(), key="/k/{key}", **options)

        async def identify(scope, receive, send):
            await app(scope | values if scope["type"] == "http" else scope, receive, send)

        return identify

    await serve_on_both(workers, build, "/k/x")


async def test_tuples_sets_uuids_and_dates_reach_the_owner(workers: WebWorkers, caplog):
    values = {
        "state": {"denied": {"delete"}, "user": {"id": UUID(int=7)}},
        "auth": ("read", "write"),
        "path_params": {"day": date(2030, 1, 2), "team": "a"},
    }

    def read(scope):
        state = {name: scope["state"][name] for name in values["state"]}
        return repr([state, scope["auth"], sorted(scope["path_params"].items())])

    await serve_behind(workers, values, lambda: responding_with(read))
    assert await workers.get_json("/k/x", via="b") == read(values)
    assert "scope_values_not_forwarded" not in caplog.text


async def test_each_lost_name_is_logged_once(workers: WebWorkers, caplog):
    values = {"state": {"denied": ["delete"]}}
    await serve_behind(workers, values, lambda: responding_with(lambda _scope: None))
    for added in (
        {"state": {"denied": ["delete"] * 20_000}},
        {"state": {"denied": range(1), "account": range(1)}},
        {"path_params": {"team": range(1)}},
        {"session": {"cart": ("tea",)}},
    ):
        values.update(added)
        for _ in range(2):
            await workers.get("/k/x", via="b")
    logged = [line.split()[1] for line in caplog.messages if "values_not_forwarded" in line]
    assert logged == ["names=denied", "names=account", "names=team", "names=session"]


async def statuses(workers):
    return [(await workers.get("/k/x", via=via)).status for via in "ab"]


@pytest.mark.heavy
@pytest.mark.parametrize("name", ["user", "auth", "session"])
@pytest.mark.parametrize("framework", [in_fastapi, in_litestar])
async def test_a_handler_that_needs_a_lost_identity_fails(workers: WebWorkers, framework, name):
    await serve_behind(workers, {name: SimpleUser("ann")}, lambda: framework(name))
    assert await statuses(workers) == [200, 500]


@pytest.mark.heavy
@pytest.mark.parametrize(
    "use",
    [
        bool,
        lambda user: getattr(user, "is_authenticated", False),
        lambda user: getattr(user, "suspended", False),
        lambda user: hasattr(user, "banned_at"),
        lambda user: isinstance(user, SimpleUser),
        lambda user: user != "banned",
        lambda user: user in {"banned", "blocked"},
        lambda user: f"{user}",
    ],
    ids=["bool", "getattr", "default", "hasattr", "isinstance", "comparison", "hash", "text"],
)
async def test_a_lost_user_does_not_pass_for_anonymous(workers: WebWorkers, use, caplog):
    app = responding_with(lambda scope: use(scope.get("user")))
    await serve_behind(workers, {"user": SimpleUser("ann")}, lambda: app)
    assert await statuses(workers) == [200, 500]
    assert "put that middleware inside ShardMiddleware" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("name", ["user", "auth", "session"])
async def test_a_lost_identity_is_not_just_missing_from_the_state(workers, name, caplog):
    app = responding_with(lambda scope: bool(getattr(Request(scope).state, name, None)))
    await serve_behind(workers, {"state": {name: SimpleUser("ann")}}, lambda: app)
    assert await statuses(workers) == [200, 500]
    assert f"forwarded without its '{name}'" in caplog.text


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("name", ["user", "auth", "session"])
def test_a_default_hides_a_lost_identity_only_from_error_trackers(name, is_lazy):
    add_placeholders(scope := {"type": "websocket"}, {name: is_lazy})
    for attribute in ("username", "id", "email"):
        assert getattr(scope[name], attribute, None) is None
        with pytest.raises(RuntimeError, match=f"without its '{name}'"):
            getattr(scope[name], attribute)
    for attribute in ("is_anonymous", "has_perm", "scopes", "suspended", "role", "tenant_id"):
        with pytest.raises(RuntimeError, match=f"without its '{name}'"):
            getattr(scope[name], attribute, None)


async def test_a_session_is_not_copied_because_its_changes_would_be_lost(workers):
    app = responding_with(lambda scope: scope.get("session", {}).pop("id", None))
    await serve_behind(workers, {"session": {"id": 1}}, lambda: app)
    assert await statuses(workers) == [200, 500]


@pytest.mark.heavy
@pytest.mark.parametrize("user", [None, "ann", {"id": 7, "roles": ["admin"]}])
async def test_a_plain_user_reaches_the_owner(workers: WebWorkers, user):
    app = responding_with(lambda scope: [scope["user"], scope["auth"]])
    await serve_behind(workers, {"user": user, "auth": user}, lambda: app)
    assert await workers.get_json("/k/x", via="b") == [user, user]


class SessionStore(dict):
    """The session engine of Channels' layers."""

    modified = False

    def __init__(self, _key):
        super().__init__(name="ann")

    def is_empty(self):
        return False


@pytest.fixture
def channels_layers(monkeypatch):
    async def get_user(scope):
        return SimpleUser(scope["session"]["name"])

    settings = SimpleNamespace(
        SESSION_COOKIE_NAME="id", SESSION_ENGINE=__name__, SESSION_SAVE_EVERY_REQUEST=False
    )
    monkeypatch.setattr(channels.sessions, "settings", settings)
    monkeypatch.setattr(channels.auth, "get_user", get_user)

    def add_layers(app):
        layered = channels.auth.AuthMiddlewareStack(app)

        async def route(scope, receive, send):
            await (app if scope["type"] == "lifespan" else layered)(scope, receive, send)

        return route

    return add_layers


@pytest.mark.heavy
@pytest.mark.parametrize("is_repeated_inside", [False, True])
async def test_a_user_of_channels_fails_unless_inner_layers_find_it_again(
    workers: WebWorkers, channels_layers, is_repeated_inside
):
    def build(options):
        app = responding_with(lambda scope: scope["user"].username)
        inner = channels_layers(app) if is_repeated_inside else app
        return channels_layers(ShardMiddleware(inner, key="/k/{key}", **options))

    await serve_on_both(workers, build, "/k/x")
    assert await statuses(workers) == [200, 200 if is_repeated_inside else 500]
    assert await workers.get_json("/k/x", via="b" if is_repeated_inside else "a") == "ann"


async def test_channels_does_not_replace_a_lost_user_of_another_layer(workers, channels_layers):
    app = channels_layers(responding_with(lambda scope: scope["user"].username))
    await serve_behind(workers, {"user": SimpleUser("bob")}, lambda: app)
    assert await statuses(workers) == [200, 500]


def test_only_an_http_request_lacks_the_session_of_channels_so_that_an_inner_layer_saves_it():
    http, socket = {"type": "http"}, {"type": "websocket"}
    for scope in (http, socket):
        add_placeholders(scope, {"session": True})
    assert "session" not in http
    with pytest.raises(RuntimeError, match="without its 'session'"):
        socket["session"].get("name")


class StarletteBackend(AuthenticationBackend):
    async def authenticate(self, _connection):
        return AuthCredentials(["member"]), SimpleUser("ann")


@pytest.mark.heavy
@pytest.mark.parametrize("is_repeated_inside", [False, True])
async def test_starlettes_outer_layers_harm_no_handler_that_does_without(
    workers: WebWorkers, is_repeated_inside
):
    def add_layers(app):
        app.add_middleware(AuthenticationMiddleware, backend=StarletteBackend())
        app.add_middleware(SessionMiddleware, secret_key="secret")

    def build(options):
        app = FastAPI()

        @app.get("/k/x")
        async def read(request: Request):
            repr(request.scope)  # as a log would
            return request.user.username if is_repeated_inside else "ann"

        if is_repeated_inside:
            add_layers(app)
        app.add_middleware(ShardMiddleware, key="/k/{key}", **options)
        add_layers(app)
        return app

    await serve_on_both(workers, build, "/k/x")
    assert [await workers.get_json("/k/x", via=via) for via in "ab"] == ["ann", "ann"]


@pytest.mark.heavy
async def test_litestars_outer_layers_find_the_user_again_in_the_owner(workers: WebWorkers):
    class Authentication(AbstractAuthenticationMiddleware):
        async def authenticate_request(self, _connection):
            return AuthenticationResult(SimpleUser("ann"), object())

    def build(options):
        @litestar.get("/k/x")
        async def read(request: litestar.Request) -> list[str]:
            return [request.user.username]

        layers = [Authentication, DefineMiddleware(ShardMiddleware, key="/k/{key}", **options)]
        return litestar.Litestar([read], middleware=layers, logging_config=None)

    await serve_on_both(workers, build, "/k/x")
    assert [await workers.get_json("/k/x", via=via) for via in "ab"] == [["ann"], ["ann"]]


async def test_litestars_owner_logs_the_state_that_it_lacks(workers: WebWorkers, caplog):
    def setting(name, app):
        async def layer(scope, receive, send):
            if scope["type"] == "http":
                scope.setdefault("state", {})[name] = range(1)
            await app(scope, receive, send)

        return layer

    def build(options):
        @litestar.get("/k/x")
        async def read(request: litestar.Request) -> list[str]:
            return [name for name in ("inner", "outer") if name in request.state]

        layers = [
            DefineMiddleware(setting, "inner"),
            DefineMiddleware(ShardMiddleware, key="/k/{key}", **options),
        ]
        return setting("outer", litestar.Litestar([read], middleware=layers, logging_config=None))

    await serve_on_both(workers, build, "/k/x")
    assert [await workers.get_json("/k/x", via="b") for _ in range(2)] == [["inner"]] * 2
    logged = [line.split()[1] for line in caplog.messages if "values_not_forwarded" in line]
    assert logged == ["names=outer"]
