"""Generates a client from the description of a node, and creates a group and a site with it.

usage: generated_client.py URL TOKEN BACKEND
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx


def generate(url, token, folder):
    """Writes the package `weir_client` into a folder. Fails if any schema is left out."""
    response = httpx.get(f"{url}/v1/openapi.json", headers={"Authorization": f"Bearer {token}"})
    (folder / "openapi.json").write_bytes(response.raise_for_status().content)
    # The hooks would only format the code.
    config = {"post_hooks": [], "content_type_overrides": {"application/toml": "text/plain"}}
    (folder / "config.json").write_text(json.dumps(config))
    command = [sys.executable, "-m", "openapi_python_client", "generate", "--fail-on-warning"]
    command += ["--path=openapi.json", "--config=config.json"]
    command += ["--meta=none", "--output-path=weir_client"]
    subprocess.run(command, cwd=folder, check=True)


def use(url, token, backend):
    from weir_client import AuthenticatedClient
    from weir_client.api.groups import read_group, write_group
    from weir_client.api.node import explain, status
    from weir_client.api.sites import write_site
    from weir_client.models import CheckConfig, Group, GroupPolicy, Problem, Site, Sketch

    client = AuthenticatedClient(url, token, raise_on_unexpected_status=True)
    group = Group(
        backends=[backend],
        policy=GroupPolicy.LEAST_CONNECTIONS,
        check=CheckConfig(path="/health", interval="2s"),
    )
    site = Site(hosts=["shop.example.org"], group="shop")
    for response in [
        write_group.sync_detailed("shop", client=client, body=group),
        write_site.sync_detailed("shop", client=client, body=site),
    ]:
        assert response.status_code == 201, response.content
        print("created", response.parsed.path, response.parsed.value.to_dict())

    stored = Group.from_dict(read_group.sync("shop", client=client).value.to_dict())
    assert stored.check == group.check, stored
    assert "shop" in [group.name for group in status.sync(client=client).groups]
    explanation = explain.sync(client=client, body=Sketch(host="shop.example.org"))
    assert explanation.site == "shop", explanation

    rejected = write_site.sync("other", client=client, body=Site(hosts="a.test", group="missing"))
    assert isinstance(rejected, Problem) and rejected.errors[0].field == "group", rejected


def main():
    url, token, backend = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        generate(url, token, Path(folder))
        sys.path.insert(0, folder)
        use(url, token, backend)


if __name__ == "__main__":
    main()
