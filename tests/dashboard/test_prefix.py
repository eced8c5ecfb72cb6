"""The dashboard sends its requests below the path that served it, as a reverse proxy requires.

The test runs the dashboard's api.js in Node.js, with a `fetch` that only prints its URL.
"""

import shutil
import subprocess

import pytest

from coordinator.dashboard import assets

NODE = shutil.which("node") or ""


@pytest.mark.long
@pytest.mark.skipif(not NODE, reason="needs Node.js (the node command)")
@pytest.mark.parametrize("base", ["https://example.test", "https://example.test/a/shards"])
def test_requests_keep_the_path_prefix(base):
    # The slash in the page's fragment must not be taken for part of the path.
    script = f"""
        const location = new URL("{base}/#ns=a/b");
        const fetch = async (url) => (console.log(url), new Response(null, {{ status: 304 }}));
        {assets()["api.js"].body.decode()}
        await new Api().get("/v1/cluster");
    """
    output = subprocess.check_output([NODE, "--input-type=module"], input=script, text=True)
    assert output == f"{base}/v1/cluster\n"


@pytest.mark.long
@pytest.mark.skipif(not NODE, reason="needs Node.js (the node command)")
def test_a_proxys_own_404_leads_to_the_next_node():
    script = f"""
        const location = new URL("https://proxy.test/");
        const fetch = async (url) => new Response("7", {{ status: /proxy/.test(url) ? 404 : 200 }});
        {assets()["api.js"].body.decode()}
        const api = new Api();
        api.setMembers(["https://proxy.test", "https://node.test"]);
        console.log((await api.get("/v1/cluster")).body);
    """
    assert subprocess.check_output([NODE, "--input-type=module"], input=script, text=True) == "7\n"
