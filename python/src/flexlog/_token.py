"""The caller's token: from an argument, from a file that may be rotated, or from the environment."""

import codecs
import logging
import os
import re
from pathlib import Path

logger = logging.getLogger("flexlog")

_MIN_SECRET_LENGTH = 16
_FILE_ENDINGS = {"crt", "json", "key", "pem", "secret", "token", "txt"}


class Token:
    def __init__(self, token: str | None) -> None:
        file, token = _from_environment() if token is None else ("", token)
        # Symbolic links stay unresolved: Kubernetes rotates a secret by replacing one.
        self._file = Path(file).absolute() if file else None
        if self._file:
            value = _read(self._file)
            if not value:
                raise ValueError(f"{self._file} is empty: write a token into it, or unset FLEXLOG_TOKEN_FILE")
        else:
            value = _validated(token)
        # One attribute, so that no thread pairs an old token with a new version of the file.
        self._cached: tuple[str, object] = value, None

    def current(self, *, reread: bool = False) -> str:
        """The token, or "" for none. The file is read if it looks changed, or with `reread`."""
        value, cached_version = self._cached
        if self._file is None:
            return value
        version = _version(self._file)
        if reread or version != cached_version:
            # During a rotation the file may be missing, empty or incomplete.
            try:
                value = _read(self._file) or value
            except (OSError, ValueError) as cause:
                logger.warning("cannot read the token file again, so the previous token stays in use: %s", cause)
            self._cached = value, version
        return value


def _from_environment() -> tuple[str, str]:
    """The token's file and the token. A blank variable may stand for a secret that failed to arrive."""
    names = "FLEXLOG_TOKEN_FILE", "FLEXLOG_TOKEN"
    file, token = (os.environ[name] if os.environ.get(name, "").strip() else "" for name in names)
    for name in names:
        if name in os.environ and not file and not token:
            raise ValueError(f"{name} is blank: give it a value, or unset the variable for an anonymous client")
    return file, token


def _version(file: Path) -> tuple[int, ...]:
    try:
        stat = file.stat()
    except OSError:
        return ()
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


def _read(file: Path) -> str:
    try:
        data = file.read_bytes()
    except OSError as error:
        if not _may_be_token(file):
            raise
        failure = OSError(error.errno, f"{error.strerror}: FLEXLOG_TOKEN_FILE must name a file, not hold the token")
    else:
        return _parse(file, data)
    # Raised here, so that it has no context with the path.
    raise failure


def _may_be_token(file: Path) -> bool:
    """Whether the path has a missing part that may be the token itself, which no message may show."""
    existing = next(path for path in (file, *file.parents) if os.path.lexists(path))
    missing = str(file.relative_to(existing))
    return len(missing) >= _MIN_SECRET_LENGTH and re.split(r"[./]", missing)[-1] not in _FILE_ENDINGS


def _parse(file: Path, data: bytes) -> str:
    # Windows PowerShell writes UTF-16.
    has_utf_16_mark = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = data.decode("utf-16" if has_utf_16_mark else "utf-8-sig", errors="replace")
    if "\0" in text:
        raise ValueError(f"{file} is neither UTF-8 nor UTF-16 with a byte order mark: save it as UTF-8")
    lines = [line.strip() for line in text.splitlines()]
    values = [line for line in lines if line and not line.startswith("#")]
    if len(values) > 1:
        raise ValueError(f"{file} has {len(values)} lines with a value: keep only the token, and start comments with #")
    try:
        return _validated("".join(values))
    except ValueError as cause:
        raise ValueError(f"{file}: {cause}") from None


def _validated(token: str) -> str:
    token = token.removeprefix("\ufeff").strip()
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError("the token has spaces or non-ASCII characters: pass it as `flexlog token create` printed it")
    return token
