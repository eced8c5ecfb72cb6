"""The tables of a release's `SqlStore` open whole, and its workers share them with current ones."""

import asyncio
import contextlib
import dataclasses

import aiohttp
import pytest

from shard_coordinator import FencedOut, SqlStore
from shard_coordinator.asgi import ShardMiddleware
from tests.asgi import conftest as asgi
from tests.asgi.stored_app import build_app
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.client.fencing.databases import marks_for
from tests.client.handles import running_shard
from tests.compat.release import read_fixture_of_each_release
from tests.compat.released_programs import script_command
from tests.compat.released_values import FIRST_VALUES, visit
from tests.compat.sql_script import EPOCH, KINDS, VALUES, database_login, empty_database
from tests.compat.typed_script import TYPED_VALUES
from tests.ports import free_port
from tests.rig.releases import LAST_RELEASE, ReleaseUnavailableError, unpack_release
from tests.waiting import until

TABLES = read_fixture_of_each_release("sql.msgpack.gz")
"""By version, kind of database and table: the "schema" that creates it, and its "rows"."""

WRITES_SECRETS = "0.19.0"
"""The last release that saved the excluded fields of Pydantic dataclasses. Its rows must open."""

workers, own_worker_numbers = asgi.workers, asgi.own_worker_numbers


@pytest.fixture(scope="module", params=TABLES)
def release_version(request):
    return request.param


@pytest.fixture(
    scope="module", params=[pytest.param(kind, marks=marks_for(kind)) for kind in KINDS]
)
def server(request, tmp_path_factory):
    with database_login(request.param, tmp_path_factory.mktemp("sql")) as login:
        yield request.param, login


@pytest.fixture
def empty(server):
    """A database without tables, and its URL."""
    with empty_database(*server) as opened:
        yield opened


@pytest.fixture
def released_url(empty, release_version):
    """The URL of a database with the recorded tables."""
    database, url = empty
    connection = database.connect()
    cursor = connection.cursor()
    for name, table in TABLES[release_version][database.kind].items():
        cursor.execute(table["schema"])
        marks = ", ".join(["?" if database.kind == "sqlite" else "%s"] * len(table["rows"][0]))
        cursor.executemany(f"INSERT INTO {name} VALUES ({marks})", table["rows"])  # noqa: S608 - our names
    connection.commit()
    return url


async def replace_values(url, epoch, new_values, **options):
    """Save the values as the owner at this epoch, and return those that they replaced."""
    store, shard = SqlStore(url, timeout_s=60, **options), running_shard(epoch=epoch).shard
    loaded = {}
    async with store.open(shard):
        for key, value in new_values.items():
            async with store.use(shard, key) as stored:
                loaded[key], stored.value = stored.value, value
                await stored.save()
    return loaded


@pytest.mark.heavy
async def test_released_rows_are_loaded_whole_and_can_be_replaced(released_url):
    changed = {key: [value] for key, value in VALUES.items()}
    assert await replace_values(released_url, EPOCH + 1, changed) == VALUES
    assert await replace_values(released_url, EPOCH + 2, VALUES) == changed


@pytest.mark.heavy
@pytest.mark.parametrize("release_version", [v for v in TABLES if v != "0.4.0"], indirect=True)
@pytest.mark.parametrize("key", TYPED_VALUES)
async def test_released_typed_and_encoded_values_are_loaded_as_they_were_saved(released_url, key):
    options, value = TYPED_VALUES[key]
    assert await replace_values(released_url, EPOCH + 1, {key: value}, **options) == {key: value}


async def test_a_released_fence_keeps_an_earlier_owner_out(released_url):
    with pytest.raises(FencedOut):
        await replace_values(released_url, EPOCH - 1, {"counter": {"count": 0}})


async def count(http, url):
    """Increment a counter, and return the response, or None if nothing listens yet."""
    with contextlib.suppress(aiohttp.ClientConnectorError):
        async with http.post(url) as response:
            assert response.status == 200, await response.text()
            return await response.json()
    return None


@pytest.fixture(scope="module")
def release_dirs(tmp_path_factory):
    """The source of the releases that these tests run, by version."""
    versions = [WRITES_SECRETS, LAST_RELEASE]
    try:
        return {v: unpack_release(tmp_path_factory.mktemp("release"), v) for v in versions}
    except ReleaseUnavailableError as error:
        pytest.skip(str(error))


@pytest.mark.slow
async def test_the_last_release_and_this_one_take_turns_on_pydantic_dataclasses(
    empty, release_dirs
):
    database, url = empty

    async def visit_under_release(version, epoch):
        command = script_command(release_dirs[version], "released_values")
        process = await asyncio.create_subprocess_exec(*command, url, str(epoch))
        assert await process.wait() == 0

    await visit_under_release(WRITES_SECRETS, 1)
    first = {key: dataclasses.replace(value, visits=1) for key, value in FIRST_VALUES.items()}
    assert await visit(url, 2) == first
    rows = str(database.execute("SELECT value FROM shard_state"))
    assert ("hunter2" in rows, "4111" in rows) == (False, False)
    await visit_under_release(LAST_RELEASE, 3)
    account, team = (await visit(url, 4)).values()
    assert (account.card, account.visits, team.accounts[0].card) == ("4111", 3, "4111")
    picture = dataclasses.replace(first["team"].picture, token="")
    assert (team.picture, team.recent, team.visits) == (picture, first["team"].recent, 3)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("creator", [LAST_RELEASE, "new"])
async def test_workers_of_all_versions_share_a_table_through_moves(
    empty, workers: WebWorkers, processes, release_dirs, creator
):
    """All keys are in one shard, which moves while all workers receive requests for them."""
    _database, store_url = empty
    await workers.operator.delete_namespace(NAMESPACE)
    await workers.operator.create_namespace(NAMESPACE, kind="fixed", shard_count=1)
    await workers.cluster.close_claim_window(NAMESPACE)
    urls = {}

    async def start_released(version):
        port = free_port()
        command = script_command(release_dirs[version], "released_stored_worker")
        arguments = [version, str(port), store_url, NAMESPACE, *workers.endpoints]
        await processes.start(version, [*command, *arguments])
        urls[version] = f"http://127.0.0.1:{port}"

    async def start_new():
        app = build_app("new")
        state = SqlStore(store_url, default={"count": 0}, timeout_s=60)
        options = workers.join_options("new")
        app.add_middleware(ShardMiddleware, key="/k/{key}", shard_count=1, state=state, **options)
        await workers.serve("new", app)
        urls["new"] = workers.url("", via="new")

    names = [creator, *(name for name in [LAST_RELEASE, "new"] if name != creator)]
    # The shard goes round in both directions, so each version takes it over from the others.
    owners = [*names[1:], creator, *reversed(names)]
    for name in names:
        await (start_new() if name == "new" else start_released(name))
        first = await until(lambda n=name: count(workers.http, f"{urls[n]}/k/first"), within_s=60)
        assert first["worker"] == creator

    counts, served_by = {}, {}
    may_end = asyncio.Event()

    async def keep_counting(key, query):
        """Send requests through each worker in turn. No increment is lost or repeated."""
        while not may_end.is_set():
            for url in urls.values():
                response = await count(workers.http, f"{url}/k/{key}{query}")
                counts[key], served_by[key] = counts.get(key, 0) + 1, response["worker"]
                assert (response["key"], response["count"]) == (key, counts[key])
            await asyncio.sleep(0.02)

    async with asyncio.TaskGroup() as clients:
        clients.create_task(keep_counting("awaited", "?waits=1"))
        clients.create_task(keep_counting("unawaited", ""))
        for turn, owner in enumerate(owners):
            # This row is created by one version, and then changed by another.
            assert (await count(workers.http, f"{urls[owner]}/k/row-{turn}"))["count"] == 1
            await workers.begin_handoff("0", to=owner)
            await until(lambda o=owner: list(served_by.values()) == [o, o], within_s=60)
            response = await count(workers.http, f"{urls[owner]}/k/row-{turn}?waits=1")
            assert (response["worker"], response["count"]) == (owner, 2)
        may_end.set()

    await processes.terminate(LAST_RELEASE)
    counts |= {"first": len(names)} | {f"row-{turn}": 2 for turn in range(len(owners))}
    for key, expected in counts.items():
        response = await count(workers.http, f"{urls['new']}/k/{key}?waits=1")
        assert (response["worker"], response["count"]) == ("new", expected + 1)
