"""The tasks, timeouts and synchronization primitives of asyncio."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator

from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_attempt, wait_fixed

from flexlog_functions import Context, Failed, Retry
from support import pause, perform, program

HOUR = 3600
ONCE = Retry(attempts=1)
FILES = ["a", "b", "c"]
RECEIPTS = ["ok copy/a", "ok copy/b", "ok copy/c"]
COPIES = {"copy/a": 1, "copy/b": 1, "copy/c": 1}


async def copy(ctx: Context, file: str) -> str:
    return await ctx.run("copy", perform, f"copy/{file}")


@program(result=["ok copy/a", "failed"], effects={"copy/a": 1, "copy/b": 1})
async def gather_with_exceptions(ctx: Context) -> list[str]:
    failing = ctx.run("copy", perform, "copy/b?fail=1", retry=ONCE)
    outcomes = await asyncio.gather(copy(ctx, "a"), failing, return_exceptions=True)
    await pause(ctx)
    return [outcome if isinstance(outcome, str) else "failed" for outcome in outcomes]


@program(input=FILES, result=RECEIPTS, effects=COPIES)
async def task_group(ctx: Context, files: list[str]) -> list[str]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(copy(ctx, file)) for file in files]
    await pause(ctx)
    return [task.result() for task in tasks]


@program(result=["no stock"], effects={"refund": 1})
async def failure_cancels_a_task_group(ctx: Context) -> list[str]:
    async def reserve() -> None:
        await pause(ctx)
        raise Failed("no stock")

    async def remind() -> None:
        await asyncio.sleep(HOUR)
        await ctx.run("remind", perform, "remind")

    reasons = []
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(reserve())
            group.create_task(remind())
    except* Failed as failures:
        reasons = [str(failure) for failure in failures.exceptions]
        await ctx.run("refund", perform, "refund")
    return reasons


@program(input=FILES, result=RECEIPTS, effects=COPIES | {f"index/{file}": 1 for file in FILES})
async def as_completed(ctx: Context, files: list[str]) -> list[str]:
    receipts = []
    for next_receipt in asyncio.as_completed([asyncio.create_task(copy(ctx, file)) for file in files]):
        receipts.append(await next_receipt)
        await ctx.run("index", perform, f"index/{receipts[-1][-1]}")
    await pause(ctx)
    return sorted(receipts)


@program(answer="yes", result=["yes"], effects={})
async def wait_for_the_first(ctx: Context) -> list[str]:
    tasks = [asyncio.create_task(pause(ctx)), asyncio.create_task(asyncio.sleep(HOUR, "expired"))]
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    return [task.result() for task in done]


@program(result="ok escalate", effects={"escalate": 1})
async def timeout_expires(ctx: Context) -> str:
    try:
        async with asyncio.timeout(0.05):
            return await ctx.promise(str)
    except TimeoutError:
        await pause(ctx)
        return await ctx.run("escalate", perform, "escalate")


@program(answer="a", result="ok copy/a", effects={"copy/a": 1})
async def wait_for_ends_in_time(ctx: Context) -> str:
    return await copy(ctx, await asyncio.wait_for(pause(ctx), timeout=HOUR))


@program(answer="late", result="late", effects={"remind": 1})
async def shield_outlasts_a_timeout(ctx: Context) -> str:
    may_ask = asyncio.Event()

    async def ask() -> str:
        await may_ask.wait()
        return str(await pause(ctx))

    reply = asyncio.create_task(ask())
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(asyncio.shield(reply), timeout=0.05)
    await ctx.run("remind", perform, "remind")
    may_ask.set()
    return await reply


@program(input=FILES, result=RECEIPTS, effects=COPIES)
async def semaphore(ctx: Context, files: list[str]) -> list[str]:
    slots = asyncio.Semaphore(2)

    async def limited(file: str) -> str:
        async with slots:
            return await copy(ctx, file)

    receipts = await asyncio.gather(*map(limited, files))
    await pause(ctx)
    return receipts


@program(input=FILES, result=RECEIPTS, effects=COPIES)
async def queue_with_workers(ctx: Context, files: list[str]) -> list[str]:
    queue: asyncio.Queue[str] = asyncio.Queue()
    receipts = []

    async def work() -> None:
        while True:
            receipts.append(await copy(ctx, await queue.get()))
            queue.task_done()

    for file in files:
        queue.put_nowait(file)
    workers = [asyncio.create_task(work()) for _ in range(2)]
    await queue.join()
    await pause(ctx)
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    return sorted(receipts)


@program(result=["ok login", "ok login"], effects={"login": 1})
async def lock_around_a_cached_login(ctx: Context) -> list[str]:
    lock = asyncio.Lock()
    token = None

    async def get_token() -> str:
        nonlocal token
        async with lock:
            if token is None:
                token = await ctx.run("login", perform, "login")
            return token

    tokens = await asyncio.gather(get_token(), get_token())
    await pause(ctx)
    return list(tokens)


@program(result="ok copy/a", effects={"lock": 1, "copy/a": 1, "unlock": 1})
async def async_context_manager(ctx: Context) -> str:
    @contextlib.asynccontextmanager
    async def locked() -> AsyncIterator[None]:
        await ctx.run("lock", perform, "lock")
        try:
            yield
        finally:
            await ctx.run("unlock", perform, "unlock")

    async with locked():
        await pause(ctx)
        return await copy(ctx, "a")


TENANT = contextvars.ContextVar("tenant", default="nobody")


@program(input="acme", result="ok bill/acme", effects={"bill/acme": 1})
async def context_variable_in_an_effect(ctx: Context, tenant: str) -> str:
    TENANT.set(tenant)
    await pause(ctx)
    return await ctx.run("bill", lambda: perform(f"bill/{TENANT.get()}"))


@program(result="ok dial/2", effects={"dial/1": 1, "dial/2": 1})
async def tenacity_retries(ctx: Context) -> str:
    policy = AsyncRetrying(retry=retry_if_exception_type(Failed), stop=stop_after_attempt(3), wait=wait_fixed(0.01))
    async for attempt in policy:
        with attempt:
            number = attempt.retry_state.attempt_number
            receipt = await ctx.run("dial", perform, f"dial/{number}?fail={int(number == 1)}", retry=ONCE)
    await pause(ctx)
    return receipt
