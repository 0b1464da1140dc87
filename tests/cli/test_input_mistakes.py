"""A common mistake in a file or a variable gets a message that names its cause."""

import gzip
import json

import pytest

from raftplug import Client
from raftplug.errors import InvalidArgument
from raftplug.kit.listener.credentials import read_tokens
from support.ports import REFUSED_URL
from support.processes import invoke, raftplug, refused

CONFIG = f'[raftplug]\nid = "n1"\npeers = ["n1"]\nbootstrap = true\nmachine = "kv"\nredis = "{REFUSED_URL}"\n'


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def error_of(*words, **environment):
    done = invoke(*words, **environment)
    assert done.returncode, done.stdout
    return done.stdout + done.stderr


@pytest.mark.parametrize("quote", ["'", '"'])
def test_error_for_a_quoted_url_mentions_the_quotes_and_hides_the_password(quote, tmp_path):
    url = f"{quote}redis://:s3cret@127.0.0.1:9{quote}"
    (tmp_path / "node.toml").write_text(CONFIG + 'data_dir = "data"\n')
    with pytest.raises(InvalidArgument) as from_client:
        Client(url)
    for error in (
        str(from_client.value),
        error_of("status", RAFTPLUG_REDIS=url),
        error_of("status", RAFTPLUG_REDIS=url.replace(":9", ":9,redis://127.0.0.1:10")),
        error_of("config", "check", "node.toml", RAFTPLUG_REDIS=url),
        error_of("config", "check", "node.toml", RAFTPLUG_SERVE=url.replace("redis", "http")),
    ):
        assert "remove the quotes" in error and "s3cret" not in error


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("config check FILE", CONFIG),
        (f"status --redis {REFUSED_URL} --key-file FILE", f"encrypt:{'ab' * 32}\n"),
        ("status", f"{REFUSED_URL}\n"),
        (f"kv load FILE --redis {REFUSED_URL}", '{"format": "raftplug-kv", "version": 1}\n'),
        (f"kv load FILE --redis {REFUSED_URL}", '[{"key": "é", "value": ""}]'),
    ],
    ids=["configuration", "key", "url", "dump", "export"],
)
@pytest.mark.parametrize("form", ["utf-16", "utf-16-le", "gzip"])
def test_error_for_a_utf_16_or_gzipped_input_file_asks_for_utf_8(command, text, form, tmp_path):
    (tmp_path / "FILE").write_bytes(gzip.compress(text.encode()) if form == "gzip" else text.encode(form))
    error = error_of(*command.split(), **({"RAFTPLUG_REDIS_FILE": "FILE"} if command == "status" else {}))
    assert "as UTF-8" in error or "gzip" in error


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_token_file_is_rejected(encoding, tmp_path):
    (tmp_path / "tokens").write_text(f"{'t' * 32} write\n", encoding)
    with pytest.raises(InvalidArgument, match=r"tokens.*save the text as UTF-8"):
        read_tokens("tokens")


@pytest.mark.parametrize("command", ["verify FILE", "restore FILE --id n1 --peers n1 --data-dir data"])
def test_verify_and_restore_name_gzip_when_rejecting_a_gzipped_backup(command, tmp_path):
    (tmp_path / "FILE").write_bytes(gzip.compress(b"a backup"))
    assert "gzip" in error_of(*command.split())


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("data_dir", '"/volume/data"', "contains quotes"),
        ("data_dir", "'data'", "contains quotes"),
        ("data_dir", "/volume/data # the SSD", "contains a comment"),
        ("data_dir", "$HOME/data", "contains a variable"),
        ("archive_dir", '"/volume/archive"', "contains quotes"),
        ("archive_retention_ms", "6M", "minutes, not months"),
        ("archive_retention_ms", "120 m", "minutes, not months"),
        ("archive_retention_ms", 21, "milliseconds, not days"),
        ("archive_retention_ms", "1_814_400", "milliseconds, not days"),
        ("archive_retention_ms", "21ms", "at least 1000"),
        ("serve", "http://127.0.0.1:1/public", "?group=NAME"),
        ("data_dir", "the owner's/data", None),
        *(("archive_retention_ms", value, None) for value in ("30min", "180d", "1s", 0, "off", 86_400_000)),
    ],
)
def test_config_check_refuses_a_value_that_would_lose_or_misplace_data(name, value, error, tmp_path):
    base = CONFIG + 'data_dir = "data"\n' * (name != "data_dir")
    for line, variables in (f"{name} = {json.dumps(value)}", {}), ("", {f"RAFTPLUG_{name.upper()}": str(value)}):
        (tmp_path / "node.toml").write_text(base + line)
        done = invoke("config", "check", "node.toml", **variables)
        assert done.returncode == (2 if error else 0), done.stderr
        assert not error or (error in done.stderr and name in done.stderr.lower())


@pytest.mark.parametrize("path", ["/db1", "/jobs", "/1/2"])
def test_a_redis_url_whose_database_is_no_number_is_refused(path):
    with pytest.raises(InvalidArgument, match="write /1 for database 1"):
        Client(f"{REFUSED_URL}{path}")


@pytest.mark.process
@pytest.mark.parametrize(
    ("data_dir", "variables", "error"),
    [
        ('"data"', {}, "contains quotes"),
        ("data", {"RAFTPLUG_ARCHIVE_RETENTION_MS": "6M"}, "minutes, not months"),
        ("data", {"RAFTPLUG_ARCHIVEDIR": "archive"}, "did you mean RAFTPLUG_ARCHIVE_DIR"),
    ],
)
def test_node_refuses_a_misplacing_value_before_it_creates_a_directory(data_dir, variables, error, tmp_path):
    (tmp_path / "node.toml").write_text(CONFIG)
    refused(raftplug("node", "--config", "node.toml", f"--data-dir={data_dir}", **variables), 2, error)
    assert [path.name for path in tmp_path.iterdir()] == ["node.toml"]


@pytest.mark.parametrize(
    "command", ["config check FILE", f"status --redis {REFUSED_URL} --key-file FILE"], ids=["toml", "key"]
)
def test_error_for_an_invalid_utf_8_file_does_not_blame_the_encoding(command, tmp_path):
    (tmp_path / "FILE").write_text("short")
    error = error_of(*command.split())
    assert "FILE" in error and "UTF-8" not in error


def test_kv_load_names_gzip_when_rejecting_a_large_gzipped_dump(tmp_path):
    (tmp_path / "FILE").write_bytes(gzip.compress(bytes(1 << 20), compresslevel=0))
    assert "gzip" in error_of("kv", "load", "FILE", "--redis", REFUSED_URL)


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_kv_load_rejects_an_overlong_line_with_any_line_ending(end, tmp_path, monkeypatch):
    monkeypatch.setattr("raftplug_kv.commands.transfer._LINE_BYTES", 100)
    lines = ['{"format": "raftplug-kv", "version": 1}', "x" * 101, "{}"]
    (tmp_path / "FILE").write_bytes(end.join(lines).encode())
    assert "line 2: longer than 100 bytes" in error_of("kv", "load", "FILE", "--redis", REFUSED_URL)
