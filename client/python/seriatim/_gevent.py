"""Waits for a call in a greenlet, while other greenlets run. It is used only if the application has imported gevent."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import Any, TypeVar, cast

from . import _native

T = TypeVar("T")
READABLE = 1


def is_active() -> bool:
    monkey, gevent = sys.modules.get("gevent.monkey"), import_module("gevent")
    return bool(monkey and monkey.is_anything_patched()) or isinstance(gevent.getcurrent(), gevent.Greenlet)


def wait(call: _native.Call[T]) -> T:
    hub = import_module("gevent").get_hub()
    port: HubPort | None = getattr(hub, "_seriatim_port", None)
    if port is None or port.pid != os.getpid():
        port = hub._seriatim_port = HubPort(hub)
    return port.wait(call)


class HubPort:
    """Receives the results for the greenlets of one thread."""

    def __init__(self, hub: Any) -> None:
        self.pid, self.native, self.last_token = os.getpid(), _native.Port(), 0
        self.watcher = hub.loop.io(self.native.fileno(), READABLE)
        self.waiting: dict[int, Any] = {}

    def wait(self, call: _native.Call[T]) -> T:
        token = self.last_token = self.last_token + 1
        result = import_module("gevent.event").AsyncResult()
        self.native.submit([(token, call)])
        if not self.waiting:
            self.watcher.start(self.deliver)
        self.waiting[token] = result
        return cast("T", result.get())

    def deliver(self) -> None:
        # A forked child inherits the watcher, but not the calls.
        is_inherited = self.pid != os.getpid()
        for token, succeeded, value in [] if is_inherited else self.native.drain():
            result = self.waiting.pop(token)
            (result.set if succeeded else result.set_exception)(value)
        if is_inherited or not self.waiting:
            self.watcher.stop()
