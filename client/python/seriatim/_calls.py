"""Waits for the extension's calls, in a thread or in an asyncio event loop."""

from __future__ import annotations

import asyncio
import atexit
import itertools
import os
import sys
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from . import _gevent, _native
from ._errors import Error

T = TypeVar("T")

SIGNAL_INTERVAL_MS = 100
# A full batch is submitted at once, so that the runtime can work while the event loop prepares the next batch.
BATCH_MAX = 256

atexit.register(_native.close_hsm_sessions)
os.register_at_fork(before=_native.before_fork, after_in_parent=_native.after_fork_in_parent)


def run(call: _native.Call[T], reference: str | None = None) -> T:
    try:
        if "gevent" in sys.modules and _gevent.is_active():
            return _gevent.wait(call)
        running = call.start()
        # The interpreter runs signal handlers between the waits.
        while (result := running.wait(SIGNAL_INTERVAL_MS)) is None:
            pass
        return result[0]
    except BaseException as error:
        call.abandon()
        attach_reference(error, reference)
        raise


async def run_async(call: _native.Call[T], reference: str | None = None) -> T:
    loop = asyncio.get_running_loop()
    try:
        return await (PORTS.get(id(loop)) or Port(loop)).submit(call)
    except BaseException as error:
        call.abandon()
        attach_reference(error, reference)
        raise


def attach_reference(error: BaseException, reference: str | None) -> None:
    if reference is None or getattr(error, "reference", None) is not None:
        return
    vars(error)["reference"] = reference
    if sys.version_info >= (3, 11) and not isinstance(error, Error):
        error.add_note(f"The outcome of {reference!r} is unknown. Repeat the call with the same arguments.")


class Port:
    """Exchanges batches of calls and results between one event loop and the extension."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.native = _native.Port()
        self.tokens = itertools.count()
        self.batch: list[tuple[int, _native.Call[Any]]] = []
        self.waiting: dict[int, asyncio.Future[Any]] = {}
        loop.add_reader(self.native.fileno(), self.deliver)
        PORTS[id(loop)] = self

    def submit(self, call: _native.Call[T]) -> asyncio.Future[T]:
        token = next(self.tokens)
        future = self.waiting[token] = self.loop.create_future()
        if not self.batch:
            self.loop.call_soon(self.flush)
        self.batch.append((token, call))
        if len(self.batch) >= BATCH_MAX:
            self.flush()
        return future

    def flush(self) -> None:
        batch, self.batch = self.batch, []
        try:
            if batch:
                self.native.submit(batch)
        except (Error, OSError) as error:
            self.complete([(token, False, error) for token, _ in batch])

    def deliver(self) -> None:
        self.complete(self.native.drain())

    def complete(self, results: list[tuple[int, bool, Any]]) -> None:
        for token, succeeded, value in results:
            future = self.waiting.pop(token)
            if future.done():
                continue
            if succeeded:
                future.set_result(value)
            else:
                future.set_exception(value)


# A loop's reader keeps its port alive until the loop is closed.
PORTS: WeakValueDictionary[int, Port] = WeakValueDictionary()
