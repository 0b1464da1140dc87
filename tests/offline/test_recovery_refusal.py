"""`raftplug members recover` first looks for a running quorum, and refuses if it finds one."""

import shutil

import pytest

from support.deployment import Deployment, Ledger
from support.ports import free_ports
from support.processes import invoke


@pytest.fixture
def site(tmp_path):
    """n1 is stopped, and the others have a write that it lacks."""
    with Deployment(tmp_path) as site:
        site.start().client().propose("older", 30)
        site.sleep(1)
        site.stop("n1")
        site.client().propose("newer", 30)
        yield site


def recover(site, *flags, id="n1", **environment):
    return invoke(
        "members", "recover", "--id", id, "--data-dir", str(site.root / id), "--unsafe", *flags, **environment
    )


def files(site):
    return {path: path.read_bytes() for path in (site.root / "n1").rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("source", ["option", "environment", "file"])
def test_recover_refuses_and_changes_nothing_while_a_quorum_runs(site, source):
    before, config = files(site), site.root / "raftplug.toml"
    config.write_text(f'[raftplug]\nredis = "{site.url}"')
    flags = {"option": ("--redis", site.url), "file": ("--config", str(config))}.get(source, ())
    told = recover(site, *flags, **({} if flags else {"RAFTPLUG_REDIS": site.url}))
    assert told.returncode == 2 and "(n2, n3 answered)" in told.stderr and "--force" in told.stderr
    assert files(site) == before
    assert site.start("n1").client().read(None) == ["older", "newer"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("rest", ["killed", "a minority", "empty nodes", "forced", "no transport"])
def test_recover_succeeds_quickly_if_it_sees_no_quorum_or_is_forced(site, rest):
    for id in {"killed": ("n2", "n3"), "a minority": ("n2",), "empty nodes": ("n2", "n3")}.get(rest, ()):
        site.kill(id)
    if rest == "empty nodes":
        for id in ("n2", "n3"):
            shutil.rmtree(site.root / id)
        site.hub.records.clear()
        site.start("n2", "n3").sleep(5)
    flags = {"forced": ("--redis", site.url, "--force"), "no transport": ()}.get(rest, ("--redis", site.url))
    began = site.clock.monotonic()
    told = recover(site, *flags)
    assert told.returncode == 0 and "n1 is the only voter" in told.stdout, told.stderr
    assert site.clock.monotonic() - began < 10
    assert ("no transport is configured" in told.stderr) == (rest == "no transport")


@pytest.mark.slow
def test_recover_finds_the_quorum_even_if_another_cluster_name_is_configured(tmp_path):
    with Deployment(tmp_path, cluster="prod") as site:
        site.start().client().propose("kept", 30)
        site.sleep(4)
        site.stop("n1")
        told = recover(site, "--redis", site.url, RAFTPLUG_CLUSTER="drill")
        assert told.returncode == 2 and "(n2, n3 answered)" in told.stderr


def test_recover_is_refused_on_a_second_node_while_the_first_recovered_node_runs(site):
    site.kill("n2")
    site.kill("n3")
    assert recover(site, "--redis", site.url).returncode == 0
    assert site.start("n1").client().read(None, 30) == ["older"]
    assert "(n1 answered)" in recover(site, "--redis", site.url, id="n2").stderr


@pytest.mark.slow
def test_recover_refuses_while_any_group_has_a_quorum_on_other_nodes(tmp_path):
    with Deployment(tmp_path, dict.fromkeys("ab", Ledger)) as site:
        site.start().client("a").propose("a", 30)
        site.start("n4", "n5", groups={"b": Ledger}).until(lambda: len(site.voters("b") or ()) == 5)
        for id in ("n1", "n2"):
            site.client("b").change_members("remove", id)
        site.sleep(4)
        site.stop("n1", "n2", "n3")
        assert "group 'b' still has a quorum" in recover(site, "--redis", site.url).stderr


@pytest.mark.parametrize("lost", ["key file", "variable", pytest.param("server", marks=pytest.mark.slow)])
def test_recover_succeeds_if_the_transport_is_unusable(tmp_path, lost):
    with Deployment(tmp_path) as site:
        site.start().client().propose("kept", 30)
    url = "${LOST_WITH_THE_HOST}" if lost == "variable" else f"redis://127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "raftplug.toml").write_text(
        f'[raftplug]\nredis = "{url}"\n' + 'key_file = "lost"' * (lost == "key file")
    )
    told = recover(site, "--config", str(tmp_path / "raftplug.toml"))
    assert told.returncode == 0 and "no quorum was seen" in told.stderr
