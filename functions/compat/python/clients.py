"""Effects that use httpx, requests and aiohttp."""

import asyncio
from datetime import datetime
from typing import Any

import aiohttp
import httpx
import requests
from pydantic import BaseModel, Field
from requests.adapters import HTTPAdapter
from urllib3.util import Retry as UrllibRetry

from flexlog_functions import Context, Failed, Retry, RetryAfter
from support import SERVICE, headers, pause, program, rotation

# The service has no TLS, and loading certificates would slow each start.
client = httpx.Client(base_url=SERVICE, verify=False)
async_client = httpx.AsyncClient(base_url=SERVICE, verify=False)


class User(BaseModel):
    name: str = Field(alias="userName")
    joined: datetime


async def get_user(name: str) -> User:
    response = await async_client.get(f"/users/{name}", headers=headers())
    return User.model_validate_json(response.raise_for_status().content)


@program(input=["ann", "bob"], result={"ann": 2020, "bob": 2024}, effects={"users/ann": 1, "users/bob": 1})
async def httpx_responses_as_models(ctx: Context, names: list[str]) -> dict[str, int]:
    users = await asyncio.gather(*(ctx.run("user", get_user, name) for name in names))
    await pause(ctx)
    return {user.name: user.joined.year for user in users}


def post(path: str) -> str:
    response = client.post(path, json={"amount": 5}, headers=headers())
    if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
        raise RetryAfter("too many requests", float(response.headers["Retry-After"]))
    if response.is_client_error:
        raise Failed(f"refused with {response.status_code}")
    return str(response.raise_for_status().json()["receipt"])


@program(result=["ok charge", "ok mail"], effects={"charge": 3, "mail": 2})
async def httpx_errors_are_retried(ctx: Context) -> list[str]:
    charged = await ctx.run("charge", post, "/charge?fail=2", retry=Retry(first=0.01))
    await pause(ctx)
    return [charged, await ctx.run("mail", post, "/mail?fail=1&status=429")]


@program(failure="refused with 402", effects={"charge": 1})
async def httpx_refusal_is_final(ctx: Context) -> str:
    await pause(ctx)
    return await ctx.run("charge", post, "/charge?fail=1&status=402")


@program(result="ok charge", effects={"charge": 1})
async def httpx_request_is_interrupted(ctx: Context) -> str:
    async def charge() -> str:
        response = await async_client.post("/charge?pause=1", headers=headers(), timeout=None)
        return str(response.json()["receipt"])

    return await ctx.run("charge", charge)


@program(result="notified", effects={"webhook": 1})
async def httpx_response_is_ignored(ctx: Context) -> str:
    await ctx.run("webhook", lambda: client.post("/webhook", headers=headers()))
    await pause(ctx)
    return "notified"


API_KEYS = rotation("key-one", "key-two", "key-three")


def send(request: httpx.Request) -> str:
    request.headers.update(headers())
    return str(client.send(request).json()["receipt"])


@program(
    input=["ann", "bob", "eve"],
    result=["ok send/ann", "ok send/bob", "ok send/eve"],
    effects={"send/ann": 1, "send/bob": 1, "send/eve": 1},
)
async def httpx_requests_are_built_first(ctx: Context, guests: list[str]) -> list[str]:
    receipts = []
    for guest in guests:
        request = client.build_request("POST", "/send", json={"to": guest}, headers={"X-Api-Key": next(API_KEYS)})
        receipts.append(await ctx.run("mail", send, request))
    await pause(ctx)
    return receipts


session = requests.Session()
session.mount("http://", HTTPAdapter(max_retries=UrllibRetry(total=3, status_forcelist=[503], allowed_methods=None)))


@program(result="ok upload", effects={"upload": 3})
async def requests_adapter_retries(ctx: Context) -> str:
    def upload() -> Any:
        response = session.post(f"{SERVICE}/upload", params={"fail": 2}, json={}, headers=headers(), timeout=600)
        response.raise_for_status()
        return response.json()

    body = await ctx.run("upload", upload)
    await pause(ctx)
    return str(body["receipt"])


@program(result=["o1", "o2", "o3"], effects={"orders/1": 1, "orders/2": 1})
async def requests_pagination(ctx: Context) -> list[str]:
    def get_page(path: str) -> Any:
        return requests.get(SERVICE + path, headers=headers(), timeout=600).json()

    orders, path = [], "/orders/1"
    while path:
        page = await ctx.run("page", get_page, path)
        orders += page["orders"]
        path = page["next"]
    await pause(ctx)
    return orders


@program(result='{"receipt": "ok file"}', effects={"file": 1})
async def requests_downloads_bytes(ctx: Context) -> str:
    content = await ctx.run("file", lambda: requests.get(f"{SERVICE}/file", headers=headers(), timeout=600).content)
    await pause(ctx)
    return content.decode()


async def fetch(path: str) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession(SERVICE, headers=headers(), raise_for_status=True) as web,
        web.get(path) as response,
    ):
        return response.status, (await response.json())["receipt"]


@program(result=[200, "ok backup"], effects={"primary": 2, "backup": 1})
async def aiohttp_falls_back(ctx: Context) -> tuple[int, str]:
    try:
        return await ctx.run("primary", fetch, "/primary?fail=9", retry=Retry(attempts=2, first=0.01))
    except Failed:
        await pause(ctx)
        return await ctx.run("backup", fetch, "/backup")


@program(result=["ok ping/1", "ok ping/2"], effects={"ping/1": 1, "ping/2": 1})
async def aiohttp_gathers_inside_an_effect(ctx: Context) -> list[str]:
    async def ping_all() -> list[str]:
        async with asyncio.timeout(600):
            return [receipt for _, receipt in await asyncio.gather(fetch("/ping/1"), fetch("/ping/2"))]

    receipts = await ctx.run("ping", ping_all)
    await pause(ctx)
    return receipts
