"""The dashboard's login dialog, in Chromium, on a node that requires tokens.

`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. A request without an accepted token logs a 401 there, which the tests allow.
"""

import re
from pathlib import Path

import pytest
import pytest_asyncio

from coordinator.api.auth.rate_limit import FAILURES_MAX
from tests.api.client import api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    OpenTab,
    SaveScreenshot,
    find_shard,
    read_table,
    read_text,
    sign_in,
    wait_for_script,
)
from tests.waiting import until

pytestmark = BROWSER_MARKS


async def test_token_is_requested_and_never_stored(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    tokens = write_tokens_file(tmp_path)
    token = tokens.add("wall", role="viewer")
    extra = tokens.settings_toml + "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await save_screenshot(tab.page, "login-light")
        await tab.page.fill("#token", "wrong")
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#login-wrong:not([hidden])")
        await tab.page.fill("#token", token)
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        storage = await tab.page.evaluate(
            "JSON.stringify([{...localStorage}, {...sessionStorage}, document.cookie,"
            " location.href, document.documentElement.outerHTML])"
        )
        assert token not in storage
        await tab.page.reload()
        await tab.page.wait_for_selector("#login[open]")
        assert tab.errors_except("401") == []


async def test_namespace_token_sees_the_nodes_but_no_other_namespace(
    open_tab: OpenTab, tmp_path: Path
):
    tokens = write_tokens_file(tmp_path)
    token = tokens.add("team", role="viewer", namespaces=["flights"])
    extra = tokens.settings_toml + "".join(
        f"\n[namespaces.{name}]\nkind = 'open'\n" for name in ("flights", "other")
    )
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await tab.page.fill("#token", token)
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        assert await tab.page.locator("#namespace option").all_inner_texts() == ["flights"]
        assert list(await read_table(tab, "nodes")) == ["n1 (connected)"]
        assert tab.errors_except("401") == []


@pytest_asyncio.fixture(loop_scope="session")
async def site(open_tab, tmp_path):
    """A tab at the prompt, the tokens, and their node, which has the namespace "flights"."""
    tokens = write_tokens_file(
        tmp_path,
        wall={"role": "viewer"},
        spare={"role": "viewer"},
        worker={"role": "worker"},
        metrics={"role": "metrics"},
        stranger={"role": "viewer", "namespaces": ["hotels"]},
    )
    extra = tokens.settings_toml + "\n[namespaces.flights]\nkind = 'fixed'\nshard_count = 77\n"
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        yield tab, tokens, node


async def wait_for_data(tab):
    await tab.page.wait_for_selector("#tile-shards:text-is('77')")
    await tab.page.wait_for_selector("#status:has-text('Live')")


async def test_a_revoked_token_leaves_a_message_and_no_data(site, save_screenshot):
    tab, tokens, _ = site
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)
    await find_shard(tab, "5")
    await tab.page.wait_for_selector("#detail .facts")
    tokens.revoke("wall")
    await tab.page.wait_for_selector("#login[open]")
    for _ in range(2):
        await tab.page.keyboard.press("Escape")
    assert await read_text(tab, "#status") == "Signed out"
    assert "not accepted" in await read_text(tab, "#banner")
    assert await read_text(tab, "main") == ""
    assert not re.search(r"77|n1|Owner", await tab.page.text_content("body"))
    await save_screenshot(tab.page, "signed-out")
    await tab.page.click("#sign-in")
    await sign_in(tab, tokens["spare"])
    await wait_for_data(tab)
    await tab.page.wait_for_selector("#detail .facts")


async def test_signing_out_forgets_the_token_and_clears_the_page(site, save_screenshot):
    tab, tokens, _ = site
    assert await tab.page.is_hidden("#sign-out")
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)
    await find_shard(tab, "5")
    await tab.page.wait_for_selector("#detail .facts")
    await tab.page.click("#detail-close")
    assert await tab.page.is_visible("#sign-out")
    await save_screenshot(tab.page, "signed-in")
    await tab.page.click("#sign-out")
    sent = set()
    tab.page.on("request", lambda request: sent.add(request.headers.get("authorization")))
    assert await read_text(tab, "#status") == "Signed out"
    assert await read_text(tab, "main") == ""
    assert await tab.page.is_hidden("#sign-out")
    assert await tab.page.input_value("#find-key") == ""
    await until(lambda: "flights" not in tab.page.url, TIMEOUT_S)
    assert not re.search(r"77|n1|flights|Owner", await tab.page.text_content("html"))
    await save_screenshot(tab.page, "signed-out-by-button")
    await tab.page.click("#sign-in")
    await sign_in(tab, tokens["spare"])
    await wait_for_data(tab)
    assert sent - {None} == {f"Bearer {tokens['spare']}"}


@pytest.mark.parametrize("reloads", [False, True])
async def test_back_restores_nothing_of_a_reader_who_has_signed_out(site, reloads):
    tab, tokens, node = site
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)
    for address in ("ns=flights&shard=5", "ns=secret", "ns=flights"):
        await tab.page.goto(f"{node.settings.api_url}/#{address}")
    await tab.page.click("#sign-out")
    if reloads:
        await tab.page.reload()
    for _ in range(3):
        await tab.page.go_back()
        await wait_for_script(tab, "location.hash === ''")
        assert not re.search(r"flights|secret|Shard 5", await tab.page.text_content("html"))
    # The next reader's own link works.
    await tab.page.goto(f"{node.settings.api_url}/#ns=flights&shard=7")
    if not reloads:
        await tab.page.click("#sign-in")
    await sign_in(tab, tokens["spare"])
    await tab.page.wait_for_selector("#detail[open] #detail-title:text-is('Shard 7')")


@pytest.mark.parametrize("role", ["worker", "metrics"])
async def test_a_token_that_may_not_view_gets_the_reason_and_the_prompt(site, role):
    tab, tokens, _ = site
    await sign_in(tab, tokens[role])
    assert f"role '{role}' does not have" in await read_text(tab, "#login[open] #login-wrong")
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)


async def test_quotes_around_a_token_are_removed_and_other_characters_are_named(site):
    tab, tokens, _ = site
    await sign_in(tab, f"{tokens['wall'][:9]}\N{HORIZONTAL ELLIPSIS}")
    assert "U+2026" in await read_text(tab, "#login[open] #login-wrong")
    await sign_in(tab, f" \u201c{tokens['wall']}\u201d\N{ZERO WIDTH SPACE}")
    await wait_for_data(tab)


async def test_a_token_without_namespaces_is_not_told_to_create_one(site, save_screenshot):
    tab, tokens, _ = site
    await sign_in(tab, tokens["stranger"])
    await tab.page.wait_for_selector("#empty:has-text('Your token sees no namespace')")
    assert "create" not in (await read_text(tab, "#empty")).lower()
    await save_screenshot(tab.page, "no-visible-namespace")
    await tab.page.click("#empty-sign-in")
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)


async def test_the_prompt_appears_after_many_failures_from_the_address(site):
    tab, tokens, node = site
    async with api_client(node) as api:
        for _ in range(FAILURES_MAX):
            await api.get("/v1/cluster")
    await tab.page.reload()
    assert "too many failed" in await read_text(tab, "#login[open] #login-wrong")
    await sign_in(tab, tokens["wall"])
    await wait_for_data(tab)
