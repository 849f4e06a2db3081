"""The threads in which coroutines run the blocking functions of transactions."""

import asyncio
import contextvars
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from ._errors import Unavailable

T = TypeVar("T")

THREADS_MAX = 64

# By process ID, because a child inherits a pool without its threads.
_pools: dict[int, ThreadPoolExecutor] = {}


async def call_in_thread(function: Callable[[], T], timeout: float) -> T:
    """Starts a function within `timeout` or never. Cancellation does not interrupt it."""

    def call() -> T:
        try:
            return function()
        except StopIteration as error:
            # A future of asyncio cannot hold this exception.
            raise RuntimeError("the function of a transaction raised StopIteration") from error

    process = os.getpid()
    pool = _pools.get(process) or _pools.setdefault(process, ThreadPoolExecutor(THREADS_MAX, "sinew aio"))
    queued = pool.submit(contextvars.copy_context().run, call)
    result = asyncio.wrap_future(queued)
    try:
        await asyncio.wait([result], timeout=timeout)
        if queued.cancel():
            raise Unavailable(
                f"the function could not start within {timeout} s, because {THREADS_MAX} others were running: "
                "check the cluster, or use an async def function"
            )
        return await result
    finally:
        result.cancel()
