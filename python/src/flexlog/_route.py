"""The address of a node, and the way to it: directly, or through the proxy that the environment names."""

import base64
import ipaddress
import re
import ssl
from urllib.parse import quote, unquote_to_bytes, urlsplit
from urllib.request import getproxies

from ._http import exchange
from ._stream import Stream

DEFAULT_URL = "http://127.0.0.1:8480"
_DEFAULT_PORTS = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}


class Url:
    """A parsed URL, with `http` as the default scheme. Its `str` has no credentials."""

    def __init__(self, text: str) -> None:
        text = text.strip()
        parts = urlsplit(text if "://" in text else f"http://{text}")
        self.scheme = parts.scheme
        self.host = (parts.hostname or "").encode("idna").decode()
        if self.scheme not in _DEFAULT_PORTS or not re.fullmatch(r"[!-~]+", self.host) or parts.query or parts.fragment:
            raise ValueError("unsupported URL")
        self.port = _DEFAULT_PORTS[self.scheme] if parts.port is None else parts.port
        host = f"[{self.host}]" if ":" in self.host else self.host
        self.host_and_port = f"{host}:{self.port}"
        self.authority = host if self.port == _DEFAULT_PORTS[self.scheme] else self.host_and_port
        self.origin = f"{self.scheme}://{self.authority}"
        self.path = quote(parts.path.rstrip("/"), safe="/%!$&'()*+,;=:@")
        self.user = unquote_to_bytes(parts.username or "")
        self.password = unquote_to_bytes(parts.password or "")

    def __str__(self) -> str:
        return self.origin + self.path

    def basic_header(self, name: str) -> str:
        """A header line with the URL's credentials, or nothing if it has none."""
        if not (self.user or self.password):
            return ""
        return f"{name}: Basic {base64.b64encode(self.user + b':' + self.password).decode()}\r\n"


def node_url(text: str) -> Url:
    try:
        url = Url(text)
    except ValueError:
        url = None
    if url is None or url.scheme not in ("http", "https"):
        raise ValueError(f"{_redacted(text)!r} is not the address of a node: write it as {DEFAULT_URL!r}")
    return url


class Route:
    def __init__(self, url: Url, tls: ssl.SSLContext | None) -> None:
        self.url = url
        self.proxy = _proxy_for(url)
        self.prefix = url.path
        """What precedes the API's path in a request line."""
        self.headers = f"Host: {url.authority}\r\nUser-Agent: flexlog-python\r\nAccept-Encoding: identity\r\n"
        self.basic = url.basic_header("Authorization")
        self._tls = tls
        self._default_tls: ssl.SSLContext | None = None
        if self.proxy and self.proxy.scheme in ("http", "https") and url.scheme == "http":
            self.prefix = str(url)
            self.headers += self.proxy.basic_header("Proxy-Authorization")

    def __str__(self) -> str:
        return f"{self.url} (through the proxy {self.proxy})" if self.proxy else str(self.url)

    @property
    def _system_tls(self) -> ssl.SSLContext:
        # Not `cached_property`: before Python 3.12 it has a lock, which a forked child may inherit while it is held.
        if self._default_tls is None:
            self._default_tls = ssl.create_default_context()
        return self._default_tls

    async def establish(self, stream: Stream) -> None:
        """Prepares a new connection to the proxy, or else to the node, for requests."""
        if self.proxy:
            if self.proxy.scheme == "https":
                await stream.start_tls(self._system_tls, self.proxy.host)
            if self.proxy.scheme.startswith("socks"):
                await _socks_tunnel(stream, self.proxy, self.url)
            elif self.url.scheme == "https":
                await _http_tunnel(stream, self.proxy, self.url)
        if self.url.scheme == "https":
            await stream.start_tls(self._tls or self._system_tls, self.url.host)


def _redacted(url: str) -> str:
    return re.sub(r"^(\s*\w+://)?.*@", r"\1", url, flags=re.DOTALL)


def _proxy_for(url: Url) -> Url | None:
    # A proxy cannot reach this machine's loopback.
    if any(_is_exempt(url, loopback) for loopback in ("127.0.0.0/8", "::1")) or url.host == "localhost":
        return None
    proxies = getproxies()
    proxy = proxies.get(url.scheme) or proxies.get("all")
    if not proxy or any(_is_exempt(url, entry.strip().lower()) for entry in proxies.get("no", "").split(",")):
        return None
    try:
        return Url(proxy)
    except ValueError:
        step = f"use an http, https or socks5 URL, or add {url.host} to NO_PROXY"
        raise ValueError(f"invalid proxy {_redacted(proxy)!r} in the environment: {step}") from None


def _is_exempt(url: Url, entry: str) -> bool:
    """Whether an entry of `NO_PROXY` covers the URL."""
    scheme, _, pattern = entry.rpartition("://")
    if not pattern or scheme not in ("", "all", url.scheme):
        return False
    try:
        return ipaddress.ip_address(url.host) in ipaddress.ip_network(pattern.strip("[]"), strict=False)
    except ValueError:
        domain = pattern.lstrip("*").rstrip("/")
    suffix = "." + domain.lstrip(".")
    return not domain or any(name == domain or name.endswith(suffix) for name in (url.host, url.host_and_port))


async def _http_tunnel(stream: Stream, proxy: Url, url: Url) -> None:
    credentials = proxy.basic_header("Proxy-Authorization")
    request = f"CONNECT {url.host_and_port} HTTP/1.1\r\nHost: {url.host_and_port}\r\n{credentials}\r\n"
    response = await exchange(stream, request.encode())
    if not response.is_success:
        raise ConnectionError(f"the proxy refused the tunnel with status {response.status}")


async def _socks_tunnel(stream: Stream, proxy: Url, url: Url) -> None:
    """SOCKS 5 (RFC 1928), with a password (RFC 1929) if the proxy's URL has one. The proxy resolves the name."""
    version, connect, anonymous, with_password, ipv4, domain, ipv6 = 5, 1, 0, 2, 1, 3, 4
    method = with_password if proxy.user else anonymous
    await stream.write(bytes([version, 1, method]))
    if await stream.read_exactly(2) != bytes([version, method]):
        raise ConnectionError("the SOCKS proxy requires another kind of authentication")
    if proxy.user:
        await stream.write(bytes([1, len(proxy.user), *proxy.user, len(proxy.password), *proxy.password]))
        if (await stream.read_exactly(2))[1]:
            raise ConnectionError("the SOCKS proxy refused the user name and password")
    try:
        address = ipaddress.ip_address(url.host)
        target = [ipv4 if address.version == 4 else ipv6, *address.packed]
    except ValueError:
        target = [domain, len(url.host), *url.host.encode()]
    await stream.write(bytes([version, connect, 0, *target]) + url.port.to_bytes(2, "big"))
    _, failure, _, kind = await stream.read_exactly(4)
    if failure:
        raise ConnectionError(f"the SOCKS proxy refused the tunnel with code {failure}")
    # Skips the address and port that the proxy has bound.
    length = {ipv4: 4, ipv6: 16}.get(kind) or (await stream.read_exactly(1))[0]
    await stream.read_exactly(length + 2)
