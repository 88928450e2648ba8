"""Effects in a fixed order, some of whose arguments differ in a replay."""

import asyncio
import itertools
import secrets
import time
from dataclasses import dataclass

from flexlog_functions import Context
from support import IS_RESTARTED, pause, perform, program, rotation

GUESTS = ["ann", "bob", "eve"]
RECEIPTS = ["ok mail/ann", "ok mail/bob", "ok mail/eve"]
MAILS = {"mail/ann": 1, "mail/bob": 1, "mail/eve": 1}


def mail(guest: str, detail: object) -> str:
    return perform(f"mail/{guest}", detail)


API_KEYS = rotation("key-one", "key-two", "key-three")


@program(input=GUESTS, result=RECEIPTS, effects=MAILS)
async def rotating_api_keys(ctx: Context, guests: list[str]) -> list[str]:
    receipts = [await ctx.run("mail", mail, guest, next(API_KEYS)) for guest in guests]
    await pause(ctx)
    return receipts


HEADERS = rotation({"User-Agent": "shop/east"}, {"User-Agent": "shop/west"}, {"User-Agent": "shop/north"})


@program(input=GUESTS, result=RECEIPTS, effects=MAILS)
async def rotating_headers_in_gather(ctx: Context, guests: list[str]) -> list[str]:
    receipts = await asyncio.gather(*(ctx.run("mail", mail, guest, next(HEADERS)) for guest in guests))
    await pause(ctx)
    return receipts


class Mailer:
    def __init__(self, region: str) -> None:
        self.region = region

    def send(self, guest: str) -> str:
        return mail(guest, self.region)


POOL = rotation(Mailer("region-east"), Mailer("region-west"), Mailer("region-north"))


@program(input=GUESTS, result=RECEIPTS, effects=MAILS)
async def clients_from_a_pool(ctx: Context, guests: list[str]) -> list[str]:
    receipts = []
    for guest in guests:
        mailer = next(POOL)
        receipts.append(await ctx.run("mail", mailer.send, guest))
    await pause(ctx)
    return receipts


MIRROR_NUMBERS = rotation(0, 1, 2)


@program(input=["mirror-east", "mirror-west", "mirror-north"], result="ok download", effects={"download": 1})
async def mirror_from_the_input(ctx: Context, mirrors: list[str]) -> str:
    receipt = await ctx.run("download", perform, "download", mirrors[next(MIRROR_NUMBERS)])
    await pause(ctx)
    return receipt


@dataclass
class Contact:
    name: str
    nickname: str
    full_name: str


@program(
    input={"name": "ann", "nickname": "Annie", "full_name": "Ann Smith"}, result="ok mail/ann", effects={"mail/ann": 1}
)
async def argument_is_corrected_in_place(ctx: Context, contact: Contact) -> str:
    greeting = contact.full_name if IS_RESTARTED else contact.nickname
    receipt = await ctx.run("mail", mail, contact.name, greeting)
    await pause(ctx)
    return receipt


@program(input=GUESTS, result=RECEIPTS, effects=MAILS)
async def fresh_token_and_time(ctx: Context, guests: list[str]) -> list[str]:
    token = secrets.token_urlsafe()
    receipts = [await ctx.run("mail", mail, guest, {"token": token, "sent": time.time()}) for guest in guests]
    await pause(ctx)
    return receipts


REQUEST_NUMBERS = itertools.count(1 if IS_RESTARTED else 2)


@program(input=GUESTS, result=RECEIPTS, effects=MAILS)
async def numbered_requests(ctx: Context, guests: list[str]) -> list[str]:
    receipts = [await ctx.run("mail", mail, guest, next(REQUEST_NUMBERS)) for guest in guests]
    await pause(ctx)
    return receipts


@program(input=["eve", "ann", "bob", "ann"], result=RECEIPTS, effects=MAILS)
async def loop_over_a_sorted_set(ctx: Context, guests: list[str]) -> list[str]:
    everybody = set(guests)
    receipts = [await ctx.run("mail", mail, guest, list(everybody - {guest})) for guest in sorted(everybody)]
    await pause(ctx)
    return receipts
