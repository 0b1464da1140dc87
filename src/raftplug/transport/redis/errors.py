"""Turns errors from Redis, redis-py and the network into one-line messages that give the cause and the fix.

Errors cross threads and reach the user only as text.  So the first functions here convert errors to messages, and the
functions at the end classify a message by the fixed substrings that it contains.  No message includes a URL, which may
contain a password.
"""

from __future__ import annotations

import errno
import re
import socket
import ssl
import time
from typing import Any, Final

import hiredis
import redis

from raftplug.transport.certificates import expiries

CONNECT_S: Final = 1.0
"""The connect timeout in seconds, unless the URL allows a longer one."""
ANSWER_S: Final = 3.0
"""A connection is closed if a reply is pending for longer than this many seconds, unless the URL allows more."""
_MAX_CAUSES: Final = 8  # An exception chain may contain a cycle.

TOO_OLD: Final = "the server is too old: raftplug needs Redis 6.2 or later, or Valkey"
NO_REDIS: Final = "the server does not speak the Redis protocol: check host and port"
TIMED_OUT: Final = "no answer within the timeout: is it a Redis, does it run, and is redis:// or rediss:// (TLS) right?"
# `cli.output.with_first_advice` looks for "connection refused".
REFUSED: Final = "connection refused: is the server running, and are host and port right?"
OTHER_MACHINE: Final = (
    "names {host}, which other machines can reach: that needs a cluster key, in RAFTPLUG_CLUSTER_KEY or key="
)
_TLS: Final = "TLS failed: does the server speak TLS on that port? (rediss:// does, redis:// does not)"
_CLOSED: Final = "the connection was closed: is it a Redis, and is redis:// or rediss:// (TLS) right?"
# A full server closes the connection before the TLS handshake, so it cannot give its reason.  A server that refuses
# the client's certificate does give one, but the close can overtake that alert.
_CLOSED_WITH_TLS: Final = (
    "the connection was closed: does the server require a TLS client certificate that it trusts (ssl_certfile, "
    "ssl_keyfile), has it reached its connection limit (maxclients), and does it speak TLS?"
)
_CLOSED_AND_EXPIRED: Final = "the connection was closed, and the TLS client certificate in ssl_certfile has expired"
_CLOSES: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError, BrokenPipeError)
_NO_DATABASE: Final = "the server has no database of that number: correct the URL"
_SENTINEL_AUTH: Final = "its password is missing or wrong: give the URL options sentinel_password and sentinel_username"
_CLIENT_CERTIFICATE: Final = (
    "the server requires a TLS client certificate that it trusts: give ssl_certfile, ssl_keyfile"
)
_REFUSED_CERTIFICATE: Final = "the server refuses the TLS client certificate in ssl_certfile: "
# Explanations of the alerts with which a server refuses a client, keyed by a substring of OpenSSL's error.
_TLS_ALERTS: Final = {
    "CERTIFICATE_REQUIRED": _CLIENT_CERTIFICATE,
    "UNKNOWN_CA": _CLIENT_CERTIFICATE,
    "ALERT_CERTIFICATE_EXPIRED": _REFUSED_CERTIFICATE + "it has expired, or its CA's certificate has; renew it",
    "ALERT_CERTIFICATE_REVOKED": _REFUSED_CERTIFICATE + "it has been revoked",
    "ALERT_BAD_CERTIFICATE": _REFUSED_CERTIFICATE + "it is invalid, or not valid yet; check its dates and the clocks",
    "ALERT_UNSUPPORTED_CERTIFICATE": _REFUSED_CERTIFICATE + "check that its extendedKeyUsage includes clientAuth",
    "ALERT_CERTIFICATE_UNKNOWN": _REFUSED_CERTIFICATE + "see the server's log",
}
_NOT_TRUSTED: Final = "its TLS certificate is not trusted: "
_HOW_TO_TRUST: Final = "; give its CA's file as ssl_ca_certs, or skip the verification with ssl_cert_reqs=none"
_UNKNOWN_ISSUER: Final = (2, 18, 19, 20, 21)  # OpenSSL's codes for a chain that is self-signed or incomplete.
BAD_TLS_FILE: Final = "; it must be in PEM format, and an encrypted key needs its ssl_password"
_SERVER_SAYS: Final = "the server says: "
_NO_HELLO: Final = re.compile(r"(unknown|unsupported) command\W+HELLO", re.IGNORECASE)
# A server may truncate the arguments that it echoes, so a password is recognized by this many leading characters.
_ECHOED_CHARACTERS: Final = 6

# Explanations of error replies, keyed by the reply's first word.
_REPLIES: Final = {
    "WRONGTYPE": "{key} holds another type: another program uses that name; choose another prefix, or delete the key",
    "OOM": "the server is out of memory and refuses writes: raise its maxmemory, or free memory",
    "READONLY": "the server is a read-only replica: give the address of the primary",
    "MOVED": "the server is part of a Redis Cluster: use redis+cluster:// instead of redis://",
    "ASK": "the server is moving {key} to another node of its Redis Cluster: messages flow again when that is done",
    "LOADING": "the server is still loading its data: wait until it has",
    "BUSY": "the server is busy with a script: wait, or end it with SCRIPT KILL",
    "MISCONF": "the server refuses writes since it cannot save its data: see its log, and make room on its disk",
    "NOREPLICAS": "the server refuses writes since it has too few replicas: start them, or lower min-replicas-to-write",
    "MASTERDOWN": "the server is a replica that has lost its primary: give the address of the new primary",
    "CLUSTERDOWN": "the Redis Cluster is down: start its servers (CLUSTER INFO says what is missing)",
    "UNBLOCKED": "the server became a replica: give the address of the new primary",
    "NOAUTH": "the server requires a password: put it into the URL, as in redis://USER:PASSWORD@HOST",
    "WRONGPASS": "the server refuses the user name or password of the URL: correct it, or the user on the server",
    "NOPERM": "permission denied (docs/redis.md has the ACL that raftplug needs): {text}",
}
# Explanations of error replies with a generic first word such as ERR, keyed by a substring of the reply.
_REPLIES_BY_PART: Final = {
    "Invalid stream ID specified": TOO_OLD,  # Before Redis 6.2, XADD parses NOMKSTREAM as an id.
    "unknown command `HELLO`": TOO_OLD,
    "DB index is out of range": _NO_DATABASE,
    "max number of clients": "the server has reached its connection limit: close some clients, or raise its maxclients",
    "exhausted the last possible ID": "{key} has an entry ID in the far future and accepts no more entries: "
    "its owner recreates it when running",
}
# The fixed prefixes of the messages for a refused login or a missing ACL permission.
_ACCESS_DENIED: Final = tuple(_REPLIES[word].partition("{")[0] for word in ("NOAUTH", "WRONGPASS", "NOPERM"))
# Substrings of the messages for errors that persist until an operator fixes them.
_LASTING: Final = (
    NO_REDIS,
    TOO_OLD,
    _NO_DATABASE,
    _SENTINEL_AUTH,
    _CLIENT_CERTIFICATE,
    _REFUSED_CERTIFICATE,
    OTHER_MACHINE.partition("{host}")[2],
    _TLS,
    _NOT_TRUSTED,
    BAD_TLS_FILE,
    *_ACCESS_DENIED,
)


class Lost(Exception):
    """A connection was lost or could not be opened.  The message gives the reason."""


def at_server(address: str, text: str) -> str:
    """Prefix a problem message with the address of the affected server."""
    return f"redis {address}: {text}"


def reply_text(text: str, key: bytes = b"the key") -> str:
    """Return a message that explains a Redis error reply and how to fix it.

    Args:
        text: the error reply.
        key: the key that the failed command used.
    """
    name = key.decode(errors="replace")
    for part, meaning in _REPLIES_BY_PART.items():
        if part in text:
            return meaning.format(key=name)
    return _REPLIES.get(text.partition(" ")[0], _SERVER_SAYS + "{text}").format(key=name, text=text)


def os_text(error: OSError) -> str:
    """Return a message that explains a socket error."""
    if isinstance(error, ConnectionRefusedError):
        return REFUSED
    if isinstance(error, ssl.SSLCertVerificationError):
        return _NOT_TRUSTED + error.verify_message + (_HOW_TO_TRUST if error.verify_code in _UNKNOWN_ISSUER else "")
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return _CLOSED  # A proxy also closes the connection if its server is not up yet.
    if isinstance(error, ssl.SSLError):
        return next((meaning for alert, meaning in _TLS_ALERTS.items() if alert in str(error)), _TLS)
    if isinstance(error, socket.gaierror):
        return "cannot resolve the host name: check it in the URL"
    if isinstance(error, ConnectionResetError | BrokenPipeError):
        return "the server closed the connection"
    if isinstance(error, TimeoutError):
        return TIMED_OUT
    if error.errno == errno.ENOENT:
        return "there is no such socket: is the server running?"
    return error.strerror or type(error).__name__


def connect_text(error: BaseException, has_password: bool, certificate: str | None = None, is_tls: bool = False) -> str:
    """Return a message that explains why connecting, or the first command, failed.

    Args:
        error: the exception raised by redis-py, hiredis or a socket.
        has_password: whether the URL contains a password.
        certificate: the file of the TLS client certificate, if there is one.
        is_tls: whether the connection uses TLS.
    """
    socket_error = _socket_error_behind(error)
    # A server that refuses a certificate sends an alert, and closes the connection.  The close is often noticed first.
    if isinstance(socket_error, _CLOSES) and certificate and _has_expired(certificate):
        return _CLOSED_AND_EXPIRED
    if isinstance(socket_error, _CLOSES) and is_tls:
        return _CLOSED_WITH_TLS
    if isinstance(socket_error, ConnectionResetError | BrokenPipeError):  # A TLS port does this to plain text.
        return f"{os_text(socket_error)}: if that port uses TLS, the URL must begin with rediss://"
    if socket_error is not None:
        return os_text(socket_error)
    text = str(error)
    if isinstance(error, redis.AuthenticationError):
        return _REPLIES["WRONGPASS" if has_password else "NOAUTH"]
    if text.partition(" ")[0] in _REPLIES or any(part in text for part in _REPLIES_BY_PART):
        return reply_text(text)
    if isinstance(error, redis.exceptions.NoPermissionError):
        return _REPLIES["NOPERM"].format(text=text)
    if isinstance(error, redis.BusyLoadingError):
        return _REPLIES["LOADING"]
    if isinstance(error, redis.InvalidResponse | hiredis.ProtocolError):
        return NO_REDIS
    if isinstance(error, redis.TimeoutError):
        return os_text(TimeoutError())
    if _NO_HELLO.search(text):
        return f"{_SERVER_SAYS}unknown command HELLO; add protocol=2 to the URL's options"
    if isinstance(error, redis.ResponseError):
        return _SERVER_SAYS + text
    return _CLOSED if isinstance(error, redis.RedisError) else f"cannot connect ({type(error).__name__})"


def _has_expired(certificate: str) -> bool:
    return any(each.expires < time.time() for each in expiries(certificate, ""))


def _socket_error_behind(error: BaseException) -> OSError | None:
    """Return the socket error that redis-py has wrapped in a less informative exception, or None if there is none."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None or (isinstance(cause, OSError) and not isinstance(cause, redis.RedisError)):
            return cause
        cause = cause.__cause__ or cause.__context__
    return None


def without_login(text: str, password: object) -> str:
    """Truncate a `connect_text` message at the point where the server's reply starts to echo the credentials.

    The message is cut before `password`, and also after the word AUTH.  The latter covers a password from a
    credential provider, which is not known here.
    """
    if not text.startswith(_SERVER_SAYS) and not is_denied(text):
        return text
    ours, colon, reply = text.partition(": ")
    kept = re.split(r"(?i)(?<=\bAUTH\b)", reply)[0]
    if password:
        kept = kept.partition(as_text(password)[:_ECHOED_CHARACTERS])[0]
    return text if kept == reply else f"{ours}{colon}{kept} [the rest may repeat the password]"


def sentinel_text(text: str) -> str:
    """Adapt an error message for a sentinel: a login error must point to the sentinel's separate credentials."""
    return _SENTINEL_AUTH if text in (_REPLIES["NOAUTH"], _REPLIES["WRONGPASS"]) else text


def is_refused_login(text: str) -> bool:
    """Return whether a `connect_text` message means that the server refused the handshake."""
    return text.startswith((*_ACCESS_DENIED, _SERVER_SAYS))


def is_about_credentials(text: str) -> bool:
    """Return whether an error message reports a missing or wrong user name or password."""
    return any(part in text for part in (_REPLIES["NOAUTH"], _REPLIES["WRONGPASS"], _SENTINEL_AUTH))


def is_denied(text: str) -> bool:
    """Return whether an error message reports a missing ACL permission."""
    return _REPLIES["NOPERM"].partition("{")[0] in text


def is_untrusted(text: str) -> bool:
    """Return whether an error message reports that the server's TLS certificate failed verification."""
    return text.startswith(_NOT_TRUSTED)


def may_pass(text: str) -> bool:
    """Return whether an error message describes a possibly temporary error, which may clear without an operator."""
    return not any(part in text for part in _LASTING)


def as_text(value: Any) -> str:
    """Convert a value from a Redis reply to a string."""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
