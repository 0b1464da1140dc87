"""The status page at /: static files that fetch their data from /status and /keys."""

from __future__ import annotations

from importlib.resources import files
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from raftplug.kit.listener import Right
from raftplug_http.answers import Answer
from raftplug_http.routes import Endpoint

_FILES: Final = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'self'; style-src 'self'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def routes() -> list[Endpoint]:
    """Return the routes that serve the page's files."""
    return [Endpoint("GET", path, _serving(*file), Right.NONE) for path, file in _FILES.items()]


def _serving(name: str, media_type: str) -> Answer:
    data = files(__name__).joinpath(name).read_bytes()

    async def answer(request: Request) -> Response:
        return Response(data, media_type=media_type, headers=_HEADERS)

    return answer
