"""Builds the compiled core if it can: everything else about the package is in pyproject.toml.

RAFTPLUG_REQUIRE_EXT=1 makes a failure an error; RAFTPLUG_NO_EXT=1 asks for pure Python.
"""

import gc
import os
import runpy
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

PACKAGE = Path("src/raftplug")
GENERATED = Path("build/cython")
MANIFEST = runpy.run_path(str(PACKAGE / "core/manifest.py"))


def why_not() -> str:
    """Why no extension can be built here; empty if it can.

    A compiler is tried before setup() runs: an extension that is merely optional would still make pip cache a wheel
    that claims to hold it.
    """
    if sys.platform == "win32":
        return "the compiled core needs Linux or macOS"
    try:
        import Cython.Build  # noqa: F401
    except ImportError:
        return "Cython is not installed"
    error = failure_of("#include <Python.h>\nint probe(void) { return Py_IsInitialized(); }\n", [])
    return error and f"no working C compiler with Python's headers ({error})"


def failure_of(text: str, flags: list[str]) -> str:
    """Why a C source cannot be compiled and linked with these flags; empty if it can."""
    from distutils.ccompiler import new_compiler
    from distutils.sysconfig import customize_compiler

    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "probe.c")
        source.write_text(text)
        try:
            compiler = new_compiler()
            customize_compiler(compiler)
            includes = [sysconfig.get_path("include"), sysconfig.get_path("platinclude")]
            objects = compiler.compile([str(source)], output_dir=directory, include_dirs=includes, extra_postargs=flags)
            compiler.link_shared_object(objects, str(Path(directory, "probe.out")), extra_postargs=flags)
        except Exception as error:  # each compiler class has its own
            return str(error) or type(error).__name__
    return ""


def gcc_arguments() -> list[str]:
    """Options that halve GCC's time for one large generated file.

    It tracks no macros for warnings, and where there is memory to spare it hardly collects garbage, and takes 1.2 GB.
    The two passes of -O2 make one instruction of a number that is read or written byte by byte.
    """
    flags = ["-Wno-misleading-indentation", "-ftrack-macro-expansion=0", "-fexpensive-optimizations", "-fstore-merging"]
    flags.append("-fno-plt")  # One jump less in each call of Python's API.
    if "-W" not in os.environ.get("CFLAGS", ""):
        flags.append("-w")
    if "-O" not in os.environ.get("CFLAGS", ""):
        flags.append('-DCYTHON_SMALL_CODE=__attribute__((cold, optimize("O0")))')  # What runs once, at the import.
        # These passes find little between calls of Python's API.
        flags += ["-fno-tree-pta", "-fno-tree-dse", "-fno-dse"]
    if sys.platform != "linux" or failure_of("#ifdef __clang__\n#error not GCC\n#endif\nint probe;\n", flags):
        return []
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    with suppress(OSError, ValueError):  # A container's limit, if there is one.
        memory = min(memory, int(Path("/sys/fs/cgroup/memory.max").read_text()))
    return [*flags, "--param=ggc-min-heapsize=1048576"] if memory >= 3 << 30 else flags


def compile_arguments() -> list[str]:
    """Of the compiler.  Without debug information the build takes a fifth less time, and a seventh of the space.

    Python's own flags ask for it; CFLAGS="-g" keeps it.  An optimization level in CFLAGS replaces -O1, which
    compiles much sooner than -O3.  CFLAGS replaces Python's flags, so those that the core needs are repeated.
    """
    given = os.environ.get("CFLAGS", "").split()
    levels = [flag for flag in given if flag.startswith("-O")] or ["-O1"]
    usual = {"-g0": "-g", "-fwrapv": "-fno-wrapv", "-DNDEBUG": "-UNDEBUG"}
    return [levels[-1], *(flag for flag, opposite in usual.items() if opposite not in given)]


class BuildCore(build_ext):
    """Says what takes the time.  pip hides a build's output, so the line goes to the terminal, if there is one."""

    def run(self) -> None:
        with suppress(OSError), open("/dev/tty", "w") as terminal:
            print("\nraftplug: building the Cython core; the first time takes about a minute", file=terminal)
        super().run()


def translated(name: str, arguments: list[str]) -> Extension:
    """An extension with its C source.  That of an earlier build is kept if nothing differs, and is not compiled again.

    Cython would judge by the age of files, and its own are new in each environment that pip builds in.
    """
    import Cython.Build

    source_hash = MANIFEST["source_hash"](PACKAGE, name)
    source, stamp = GENERATED / PACKAGE / f"{name}.c", GENERATED / f"{name}.stamp"
    inputs = repr([source_hash, Cython.__version__, arguments, *map(os.environ.get, ("CC", "CFLAGS", "LDFLAGS"))])
    if not (source.exists() and stamp.exists() and stamp.read_text() == inputs):
        GENERATED.mkdir(parents=True, exist_ok=True)
        stamp.unlink(missing_ok=True)
        gc.disable()  # Collections would take over a quarter of the time.
        module = Extension(f"raftplug.{name}", [str(PACKAGE / f"{name}.pyx")])
        Cython.Build.cythonize([module], build_dir=str(GENERATED), force=True)
        gc.freeze()
        gc.enable()
        stamp.write_text(inputs)
    macros = [("RAFTPLUG_SOURCE_HASH", f'"{source_hash}"')]
    return Extension(f"raftplug.{name}", [str(source)], define_macros=macros, extra_compile_args=arguments)


def extensions() -> list[Extension]:
    """The compiled core, or nothing."""
    if os.environ.get("RAFTPLUG_NO_EXT") == "1":
        # An old one of an editable install would still be found, and be used.
        for old in [*PACKAGE.glob("_*.so")]:
            old.unlink()
        return []
    reason = why_not()
    if reason:
        if os.environ.get("RAFTPLUG_REQUIRE_EXT") == "1":
            raise SystemExit(f"raftplug: RAFTPLUG_REQUIRE_EXT=1, but the compiled core cannot be built: {reason}")
        print(f"\n*** raftplug: PURE PYTHON, several times slower: {reason} ***\n", file=sys.stderr)
        return []
    arguments = compile_arguments() + gcc_arguments()
    return [translated(name, arguments) for name in MANIFEST["EXTENSIONS"]]


setup(ext_modules=extensions(), cmdclass={"build_ext": BuildCore})
