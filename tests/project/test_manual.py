"""The manual's examples run as printed, its reference is current, and each problem code leads to its remedy."""

import os
import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path

import pytest

import raftplug
from raftplug import core
from raftplug.problems import CODES
from raftplug.testing import VirtualCluster, advance
from support import servers
from support.dev import dev
from support.manual import section, shown_output
from support.pages import DOCS, ROOT
from support.ports import REFUSED_URL
from support.processes import path_with
from support.shells import ZSH

pytestmark = [pytest.mark.process, pytest.mark.server]
valkey_server = servers.valkey_server


def blocks(text, language):
    return re.findall(rf"(?ms)^```(?:{language})\n(.*?)^```$", text)


def python(*arguments, cwd=None):
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def shell(script, cwd, **env):
    """Run a script, except `pip install`, stop the nodes that it leaves, and return its output."""
    script = "trap 'kill $(jobs -p) || true; wait' EXIT\n" + re.sub(r"(?m)^pip install .*", "", script)
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", **env}
    done = subprocess.run(["bash", "-ec", script], cwd=cwd, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def readme(heading):
    return (ROOT / "README.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]


def counter_example():
    (example,) = blocks(readme("A class that survives its leader"), "python")
    return example


class QuickStart:
    """The README's plugin, saved in a directory, and the commands that start and stop its nodes on a Redis."""

    def __init__(self, directory, url):
        self.directory = directory
        text, example = readme("A plugin on your Redis"), counter_example()
        module, project = (directory / name for name in re.findall(r"`(counter/.*?)`", text))
        module.parent.mkdir()
        counter = example[example.index("class ") : example.index("with ")]
        module.write_text("import raftplug\n" + counter + "".join(blocks(text, "python")))
        project.write_text(*blocks(text, "toml"))
        (script,) = blocks(text, "sh")
        install = "python -m pip install -q --no-index --no-build-isolation --target site"
        self.start = script.replace("pip install", install).replace("redis://localhost:6379", url)
        self.stop = re.search(r"`(kill .*?)`", text)[1] + "\n"
        self.env = {"PYTHONPATH": path_with(directory / "site")}

    def run(self, script):
        return shell(script, self.directory, **self.env)

    def logs(self):
        return [(self.directory / f"n{number}.log").read_text() for number in (1, 2, 3)]


@pytest.mark.slow
@pytest.mark.every_commit
def test_the_example_of_the_readme_can_be_pasted_into_a_repl(tmp_path):
    done = subprocess.run([sys.executable, "-i"], input=counter_example(), cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.split() == ["1", "2"] and "Error" not in done.stderr, done.stderr


def test_the_example_of_the_readme_runs_twice(tmp_path):
    example = counter_example()
    for _ in range(2):
        assert python("-c", example, cwd=tmp_path).split() == re.findall(r"# (\d)", example) == ["1", "2"]


@pytest.mark.slow
@pytest.mark.every_commit
def test_the_quick_start_installs_a_plugin_and_calls_it_and_then_the_benchmark_runs(valkey_server, tmp_path):
    steps = QuickStart(tmp_path, valkey_server.url)
    bench = re.search(r"`(raftplug bench .*?)`", readme("Cython against pure Python"))[1]
    output = steps.run(f"{steps.start}{steps.stop}{bench} --seconds 0.02 --url $RAFTPLUG_REDIS")
    assert output.startswith("3\n")
    assert f"machine kv, its typical load\ntransport #1: {valkey_server.url}\n" in output
    assert output.endswith("; machine kv\n")


@pytest.mark.slow
def test_the_quick_start_can_be_pasted_twice_and_then_stops_all_its_nodes(valkey_server, tmp_path):
    steps = QuickStart(tmp_path, valkey_server.url)
    assert steps.run(f"{steps.start}{steps.start}set +e\n{steps.stop}wait") == "3\n6\n"
    assert all("stopped\n" in log for log in steps.logs())


@pytest.mark.slow
def test_the_quick_start_stops_nodes_that_still_wait_for_redis(tmp_path):
    steps = QuickStart(tmp_path, REFUSED_URL)
    start, _ = steps.start.split("done\n")
    waiting = "for n in n1 n2 n3; do until grep -q 'waiting for Redis' $n.log; do sleep 0.1; done; done"
    steps.run(f"{start}done\n{waiting}\n{steps.stop}wait")
    assert all(log.endswith("stopped\n") for log in steps.logs())


@pytest.mark.slow
@pytest.mark.every_commit
def test_readme_dict_lock_and_quick_start_work_against_raftplug_dev(tmp_path):
    (example,) = blocks(readme("A dict and a lock"), "python")
    with dev() as cluster:
        (tmp_path / "example.py").write_text(cluster.localized(example))
        # Without a compiler, the program prints a warning unless a core is chosen explicitly.
        assert shell("python example.py 2>&1", tmp_path, RAFTPLUG_CORE=core.name) == "3\n"
        steps = QuickStart(tmp_path, cluster.redis)
        assert steps.run(f"{steps.start}{steps.stop}wait") == "3\n"


@pytest.mark.timeout(230)  # About thirty processes, one after another.
@pytest.mark.slow
@pytest.mark.every_commit
def test_the_tutorial_runs_and_its_data_survives_a_restart(tmp_path):
    text = (DOCS / "tutorial.md").read_text()
    files = {tmp_path / block.split()[1]: block for block in blocks(text, "python|toml") if block.startswith("#")}
    for file, content in files.items():
        file.write_text(content)
    steps = re.split(r"\n## \d\. ", text.replace(". ../.venv/bin/activate\n", ""))
    module = tmp_path / "raftplug_bank.py"

    def follow(step):
        output = cluster.shell("".join(blocks(step, "sh")), tmp_path, ZSH)
        if shown := shown_output(step):
            assert output.splitlines() == shown
        return output

    arguments = blocks(steps[4], "sh")[0].split()[2:]
    with dev(*arguments, cwd=tmp_path) as cluster:
        for file, content in files.items():
            file.write_text(cluster.localized(content))
        follow(steps[4])
        leader = cluster.groups["bank"]["leader"]
        assert follow(steps[5].replace("LEADER_PID", str(cluster.nodes[leader]["pid"]))).startswith("205\n")
        assert "machine raftplug_bank:Bank" in follow(steps[3])  # While the node is down, to save time.
        with raftplug.Client(cluster.redis, group="bank") as client:
            assert client.read(["balance", "alice"], 60, at=leader) == 205  # The node is back.

    beginning = r"(?s)class Bank.*?return self.balances\[account\]\n"
    module.write_text(re.sub(beginning, blocks(steps[6], "python")[0], module.read_text()))
    with dev(*arguments, cwd=tmp_path) as cluster:
        follow(steps[6])

    module.write_text(module.read_text() + blocks(steps[7], "python")[0])
    install = "-m pip install --no-index --no-deps --no-build-isolation --target site ."
    python(*install.split(), cwd=tmp_path)  # Not into the environment of the other tests.
    with dev(tmp_path / "bank-data", env={"PYTHONPATH": str(tmp_path / "site")}) as cluster:
        follow(steps[7])
        assert "2 passed" in follow(steps[8])


@pytest.mark.slow
def test_examples_of_the_keyed_objects_and_side_effects_guides_run(capsys):
    define, call, index, find, claim, owner, several, many, keep = blocks((DOCS / "objects.md").read_text(), "python")
    retry, emit, work, charge, batches, lanes, repair = blocks((DOCS / "side-effects.md").read_text(), "python")

    def send_mail(*mail, message_id):
        raise KeyboardInterrupt(*mail)

    names = {"send_mail": send_mail, "book": send_mail, "headers": {"Idempotency-Key": "k"}}
    exec(define.replace("    def count", f"{emit}\n{charge}\n    def count"), names)  # noqa: S102
    with VirtualCluster(names["raftplug_state_machines"]()["carts"]) as cluster:
        exec(call + several + retry + retry, names := {**names, "client": cluster.client})  # noqa: S102
        assert names["moved"] == (-1, 1)
        names["carts"]["alice"].checkout()
        with pytest.raises(KeyboardInterrupt, match=r"'alice', {'tea': 2}"):
            exec(work, names)  # noqa: S102
        names["carts"]["bob"].charge(5)
        with pytest.raises(KeyboardInterrupt, match="'bob', 5"):
            exec(batches, names)  # noqa: S102
        names["carts"]["erin"].charge(6)
        with pytest.raises(KeyboardInterrupt, match="'erin', 6"):
            exec(lanes, names)  # noqa: S102
        exec(repair + many, names)  # noqa: S102
        assert names["carts"]["dave"].count("gift") == 1
    exec(keep + index + claim, names)  # noqa: S102
    with VirtualCluster(raftplug.keyed(names["Account"])) as cluster:
        exec(find + owner, {**names, "client": cluster.client})  # noqa: S102
    assert capsys.readouterr().out == "0\n['alice']\n['alice'] 1\n['bob'] None\nann ['email:ann@example.org']\n"


@pytest.mark.slow
@pytest.mark.every_commit
def test_examples_of_the_replicated_classes_guide_run():
    guide = (DOCS / "replicated.md").read_text()
    define, call, wait, mirror, _, test = blocks(guide, "python")
    (own,) = blocks((DOCS / "details/classes/replicated.inc").read_text(), "python")
    call = call.replace('raftplug.Client("redis://127.0.0.1:7379", group="stock")', "three.client")
    wait = textwrap.indent(wait.replace("timeout=30", "timeout=0") + "    break", "    ")
    cluster = "from raftplug.testing import ThreeNodes\nthree = ThreeNodes(Stock).__enter__()\n"
    end = "import asyncio\nasyncio.run(main())\nthree.__exit__()\ntest_a_hold_expires()"
    program = f"{define}{own}{cluster}{call}{mirror}{test}async def main():\n{wait}\n{end}"
    assert python("-c", program) == "3\n2\n0\n"


def test_periodic_timer_example_fires_in_every_period():
    (example,) = blocks(section("replicated.md", "Time, ids and timers"), "python")
    exec(example, names := {"raftplug": raftplug, "logged": raftplug.logged})  # noqa: S102
    limit = names["RateLimit"]()
    for _ in range(3):
        assert sum(limit.allow() for _ in range(101)) == 100
        advance(limit, 60)


def embedding_example(word, server, page="embedding.md"):
    (example,) = (each for each in blocks((DOCS / page).read_text(), "python") if word in each)
    return example.replace("redis://localhost:6379", server.url)


@pytest.mark.slow
@pytest.mark.every_commit
def test_embedding_example_resumes_from_its_data_directory(valkey_server, tmp_path):
    example = embedding_example("bootstrap=", valkey_server)
    assert [python("-c", example, cwd=tmp_path) for _ in range(2)] == ["1\n1\n", "2\n2\n"]


@pytest.mark.slow
def test_examples_of_the_client_guide_print_what_their_comments_show():
    connect, timeout, retry, coroutine, *_ = blocks((DOCS / "client.md").read_text(), "python")
    program = connect + timeout + retry + coroutine
    with dev() as cluster:
        printed = python("-c", cluster.localized(program))
    assert printed.split() == re.findall(r"  # (.*)", program) == ["3", "b'green'"]


@pytest.mark.slow
def test_gunicorn_example_serves_in_both_a_forked_worker_and_its_parent(valkey_server, tmp_path):
    server = f"""
import multiprocessing
def serve():
    print(app({{}}, lambda *_: None)[0].decode(), end="", flush=True)
groups = {{"default": "kv"}}
with raftplug.Node("w", peers=["w"], url={valkey_server.url!r}, groups=groups, data_dir="w", bootstrap=True):
    client.propose({{"op": "put", "key": b"visits", "value": b"7"}}, timeout=60)
    worker = multiprocessing.get_context("fork").Process(target=serve)
    worker.start()
    worker.join()
    serve()
"""
    example = embedding_example("gunicorn", valkey_server, "client.md")
    assert python("-c", example + server, cwd=tmp_path) == "7\n7\n"


@pytest.mark.slow
def test_write_a_transport_steps_end_in_a_working_cluster(tmp_path):
    script = "".join(blocks(section("plugins/transports.md", "Write a transport"), "sh"))
    install = "python -m pip install --no-index --no-deps --no-build-isolation --target site"
    output = shell(script.replace("pip install -e", install), tmp_path, PYTHONPATH=str(tmp_path / "site"))
    assert output.endswith("\ngreen\n")


def test_production_guide_shows_the_configuration_file_in_deploy():
    shown, _ = blocks((DOCS / "operations.md").read_text(), "toml")
    assert tomllib.loads(shown) == tomllib.loads((ROOT / "deploy" / "raftplug.toml").read_text())


def test_production_guide_creates_the_redis_user_of_the_redis_guide():
    texts = section("operations.md", "Create a Redis user"), section("redis.md", "ACL")
    shown, tested = (re.findall(r"(?m)^ACL SETUSER raftplug .*", text) for text in texts)
    assert shown == tested != []


def test_each_problem_code_has_its_remedy_and_links_only_to_a_section_that_mentions_the_code():
    for code, (_, remedy) in CODES.items():
        entry = " ".join(section("reference/problems.md", code).split())
        assert remedy in entry
        for heading, page in re.findall(r"See \[(.*)\]\(\.\./(.*)#", entry):
            text = (DOCS / page).read_text().partition(f"## {heading}\n")[2].partition("\n##")[0]
            assert f"`{code}`" in text, f"{page} does not explain {code} under {heading!r}"


@pytest.mark.slow
@pytest.mark.every_commit
def test_generated_reference_is_up_to_date():
    assert python(DOCS / "generate.py", "--check") == ""
