"""A page of another origin calls the API from Chromium."""

import pytest
from playwright.sync_api import Browser, Error

from cluster import ADMIN_TOKEN, Cluster

SESSION = """async ([url, token]) => {
  const call = (path, { headers, ...options } = {}) =>
    fetch(`${url}/v1/databases/default/${path}`, {
      ...options,
      headers: { authorization: `Bearer ${token}`, ...headers },
    });
  const watch = (await call("watch?key=/k")).body.pipeThrough(new TextDecoderStream()).getReader();
  await call("keys/k", { method: "PUT", body: "first", headers: { "kvdb-ttl-ms": "600000" } });
  const read = await call("keys/k");
  const swap = () => call("keys/k", { method: "PUT", body: "second", headers: { "if-match": read.headers.get("etag") } });
  const statuses = [(await swap()).status, (await swap()).status];
  for (let events = ""; !events.includes("second"); ) events += (await watch.read()).value.toString();
  statuses.push((await call("keys/k", { method: "DELETE", headers: { authorization: "" } })).status);
  return { value: await read.text(), expires: read.headers.has("kvdb-expires-ms"), statuses };
}"""


def test_only_a_listed_origin_can_write_read_and_watch(cluster: Cluster, browser: Browser) -> None:
    # Any response of another node serves as a page of that origin.
    listed, unlisted = cluster.standalone(), cluster.standalone()
    node = cluster.add(ADMIN_TOKEN)
    node.flags += ["--http-allowed-origins", listed.url]
    node.start()
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{unlisted.url}/healthz")
        with pytest.raises(Error, match="Failed to fetch"):
            page.evaluate(SESSION, [node.url, ADMIN_TOKEN])
        page.goto(f"{listed.url}/healthz")
        result = page.evaluate(SESSION, [node.url, ADMIN_TOKEN])
    assert result == {"value": "first", "expires": True, "statuses": [200, 412, 401]}
