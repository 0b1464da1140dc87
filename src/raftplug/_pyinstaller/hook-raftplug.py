"""Adds what PyInstaller's analysis cannot detect: dynamically imported modules, and the installed plugins."""

from importlib.metadata import entry_points
from typing import Any

_LEFT_OUT = ("raftplug._pyinstaller", "raftplug.bench", "raftplug.cli.commands.bench", "raftplug.testing.fixtures")


def hook(api: Any) -> None:
    from PyInstaller.utils.hooks import collect_data_files, collect_submodules, copy_metadata

    api.add_imports(*collect_submodules("raftplug", lambda name: not name.startswith(_LEFT_OUT)))
    api.add_datas(copy_metadata("raftplug"))
    for entry in entry_points(group="raftplug"):
        api.add_imports(entry.module)
        api.add_datas(collect_data_files(entry.module))
        if entry.dist is not None:
            api.add_datas(copy_metadata(entry.dist.name))
