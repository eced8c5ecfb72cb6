"""Finding and opening a shard on the dashboard, and the words for its events."""

import pytest
import pytest_asyncio

from tests.api.client import namespace_name, ready_node_and_client
from tests.api.namespaces import create_namespace_with_pinned_loads
from tests.browser.page import (
    BROWSER_MARKS,
    find_shard,
    read_text,
    responses_held,
    wait_for_refresh,
    wait_for_script,
    wait_until_live,
)
from tests.waiting import until

pytestmark = BROWSER_MARKS

TENANTS = {f"tenant-{number:02}": 0.01 for number in range(20)}
LOADS = {"e1": {"Acme-Corp": 0.9}, "e2": {"globex": 0.1, " padded": 0.1, **TENANTS}}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def api():
    async with ready_node_and_client() as (_, client):
        yield client


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def url(api):
    path = await create_namespace_with_pinned_loads(api, LOADS)
    return f"{api.base_url}/#ns={namespace_name(path)}"


async def test_find_trims_spaces_unless_they_belong_to_the_key(open_tab, url):
    tab = await open_tab(url)
    await wait_until_live(tab)
    for text, shown in [(" globex\t\N{NO-BREAK SPACE}", "globex"), (" padded", '" padded"')]:
        await find_shard(tab, text)
        await tab.page.wait_for_selector("#detail .facts")
        assert await tab.page.text_content("#detail-title") == f"Shard {shown}"
        await tab.page.keyboard.press("Escape")


async def test_keys_that_differ_only_in_blank_characters_have_different_titles(open_tab, api):
    keys = ["a b", "a b ", " a b", "a  b", "a   b", "a b\N{ZERO WIDTH SPACE}", "\ufeffa b"]
    path = await create_namespace_with_pinned_loads(api, {"e1": dict.fromkeys(keys, 0.1)})
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
    await wait_until_live(tab)
    pictures = set()
    for key in keys:
        await find_shard(tab, key)
        await tab.page.wait_for_selector("#detail .facts")
        await tab.page.wait_for_selector("#detail-status.live")
        pictures.add(await tab.page.locator("#detail-title").screenshot())
        await tab.page.keyboard.press("Escape")
    assert len(pictures) == len(keys)


async def test_a_link_with_an_impossible_name_is_refused_and_not_awaited(open_tab, url):
    tab = await open_tab(f"{url}&executor=e1)")
    await tab.page.wait_for_selector("#detail-body [role=alert]:has-text('does not match')")
    await tab.page.wait_for_selector("#detail-status.live")


async def test_find_suggests_a_few_near_keys(open_tab, url, save_screenshot):
    tab = await open_tab(url)
    await wait_until_live(tab)
    for text, expected in [
        ("zzz", []),
        ("acme-corp", ["Acme-Corp"]),
        ("corp", ["Acme-Corp"]),
        ("tenant", list(TENANTS)[:8]),
        ("globx", ["globex"]),
        ("golbex", ["globex"]),
    ]:
        await tab.page.keyboard.press("Escape")
        await find_shard(tab, text)
        await tab.page.wait_for_selector("#detail-near")
        assert await tab.page.locator("#detail-near li").all_inner_texts() == expected
    await save_screenshot(tab.page, "near-keys")
    await tab.page.click("#detail-near button")
    await tab.page.wait_for_selector("#detail dd:text-is('e2')")


async def test_a_tap_on_the_map_opens_the_shard(open_tab, url):
    tab = await open_tab(url, width=390, has_touch=True, is_mobile=True)
    await wait_until_live(tab)
    await tab.page.tap("#map", position={"x": 80, "y": 200})
    assert await read_text(tab, "#detail[open] #detail-title") == "Shard Acme-Corp"


@pytest.mark.parametrize("is_linked", [False, True], ids=["found", "linked"])
async def test_back_only_closes_the_dialog(open_tab, url, is_linked):
    tab = await open_tab(f"{url}&shard=globex" if is_linked else url)
    await wait_until_live(tab)
    if not is_linked:
        await find_shard(tab, "globex")
    await tab.page.wait_for_selector("#detail .facts")
    await tab.page.go_back()
    await tab.page.wait_for_selector("#detail", state="hidden")
    assert tab.page.url == url
    await tab.page.go_forward()
    await tab.page.wait_for_selector("#detail .facts")
    # A closed dialog leaves no entry behind, so Back then leaves the page.
    await tab.page.keyboard.press("Escape")
    await wait_for_script(tab, "url => location.href === url", url)
    await tab.page.go_back()
    assert tab.page.url == "about:blank"


async def test_older_events_are_requested_by_id_because_many_can_have_one_time(open_tab, api):
    tab = await open_tab(api.base_url)
    ids = await tab.page.evaluate(
        """async () => {
          const { EventLog, EVENTS_PAGE } = await import("./assets/events.js");
          const { paths } = await import("./assets/paths.js");
          const at = "2026-01-01T00:00:00.000Z";
          const all = Array.from({ length: 2500 }, (_, id) => ({ id, at }));
          const log = new EventLog();
          log.addNewer({ events: all.slice(-EVENTS_PAGE), cursor: "c" });
          while (log.olderBefore !== null) {
            const before = paths.olderEvents("n", EVENTS_PAGE, log.olderBefore).split("before=")[1];
            log.addOlder({ events: all.filter(({ id }) => id < before).slice(-EVENTS_PAGE) });
          }
          return log.events.map(({ id }) => id);
        }"""
    )
    assert ids == [*range(2500)]


async def test_events_name_the_source_the_cause_and_the_author_but_no_id(open_tab, api):
    path = await create_namespace_with_pinned_loads(api, {"e1": {"a": 0.1}, "e2": {}})
    await api.post(f"{path}/shards/a/unpin")
    await api.post(f"{path}/shards/a/move", {"to": "e2", "reason": "noisy neighbour"})
    await until(lambda: api.acknowledge_releases(path, "e1"))
    history = (await api.get(f"{path}/shards/a")).body["history"]
    (author,) = [event["by"] for event in history if event["kind"] == "move_ordered"]
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}&shard=a")
    text = await read_text(tab, "#detail [data-key=History]")
    assert "handoff finished · e1 → e2 · operator" in text
    assert f"noisy neighbour · by {author}" in text
    await tab.page.wait_for_selector("#events td:text-is('executor joined')")
    assert "e1-a" not in await read_text(tab, "#events")  # the id of its incarnation


async def test_a_chart_without_data_has_no_axis(open_tab, url):
    tab = await open_tab("about:blank")
    async with responses_held(tab, "**/balance/*") as is_waiting:
        await tab.page.goto(url)
        await is_waiting.wait()
        assert await tab.page.locator("#chart text").all_text_contents() == ["No data yet."]


async def test_the_skip_link_moves_only_the_focus(open_tab, api, url):
    await create_namespace_with_pinned_loads(api, {f"e{n}": {f"k{n}": 0.1} for n in range(3)})
    tab = await open_tab(url)  # not the busiest namespace
    await wait_until_live(tab)
    selected = await tab.page.input_value("#namespace")
    await tab.page.keyboard.press("Tab")
    await tab.page.keyboard.press("Enter")
    await wait_for_script(tab, "document.activeElement.id === 'content'")
    await wait_for_refresh(tab)
    assert (tab.page.url, await tab.page.input_value("#namespace")) == (url, selected)


async def test_a_repaired_task_is_shown_with_the_time_for_which_it_has_run(open_tab, api):
    path = await create_namespace_with_pinned_loads(api, {"e1": {"acme": 0.1}})
    shards = {"acme": {"epoch": (await api.get(f"{path}/shards/acme")).body["epoch"]}}
    failures = {"count": 8, "for_s": 200.0, "ran_s": 15.0, "running_s": 75.0, "error": "down"}
    await api.heartbeat(path, "e1", sequence=100, shards=shards, failing={"acme": failures})
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}&shard=acme")
    await tab.page.wait_for_selector("#holds li:has-text('have failed 3 times')")
    assert "acme has run for 75 s since its last failure" in await read_text(tab, "#holds")
    assert "8\nHas run since then for\n75 s" in await read_text(tab, "#detail .facts")


async def test_an_exit_is_told_from_an_expiry_and_an_empty_fleet_from_a_new_one(open_tab, api):
    path = await create_namespace_with_pinned_loads(api, {"e1": {"acme": 0.1}})
    await api.request("DELETE", f"{path}/executors/e1?incarnation=e1-a&exited=true")
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
    await tab.page.wait_for_selector("#tile-executors:text-is('0')")
    assert "has joined" not in await read_text(tab, "main")
    assert "its process has exited" in await read_text(tab, "#events tr:has-text('executor lost')")
