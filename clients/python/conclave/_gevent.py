"""Gives this package's gRPC calls real threads under gevent.

gRPC serves each stream with threads and locks from `threading`, which gevent turns into greenlets. gRPC has no setting
for that, so this module replaces a few names inside it. They differ from the originals only while `is_native` is set,
so the application's own gRPC calls are not affected.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from importlib import import_module
from typing import Any

from ._threads import Condition, for_any_thread, has_gevent, is_native, natively, new_lock, spawn, unpatched


class _Overlay:
    """Stands in for an object, and has some other attributes for native code."""

    def __init__(self, original: object, replacements: dict[str, object]) -> None:
        self._original = original
        self._replacements = replacements

    def __getattr__(self, name: str) -> object:
        if name in self._replacements and is_native.get():
            return self._replacements[name]
        return getattr(self._original, name)


class _Thread:
    """The part of `threading.Thread` that gRPC uses."""

    def __init__(self, target: Callable[..., object], args: tuple[object, ...] = (), **_: object) -> None:
        self._task = partial(target, *args)

    def start(self) -> None:
        spawn("grpc", self._task)


def _overlay(module: object, name: str, **replacements: object) -> None:
    if not isinstance(original := getattr(module, name), _Overlay):
        setattr(module, name, _Overlay(original, replacements))


@cache
def _prepare_grpc() -> object:
    """Return gRPC's extension module."""
    # Without this, a gRPC call of the application blocks every greenlet.
    import_module("grpc.experimental.gevent").init_gevent()

    core = import_module("grpc._cython.cygrpc")
    channels = import_module("grpc._channel")
    for module in core, channels:
        _overlay(module, "threading", Thread=_Thread, Condition=Condition, Lock=new_lock)
    _overlay(channels, "cygrpc", g_gevent_activated=False)

    # Every call of the process takes this lock for a moment.
    observability: Any = import_module("grpc._observability")
    observability._plugin_lock = unpatched("_thread", "RLock")()
    return core


@contextmanager
def native_grpc() -> Iterator[None]:
    """Channels must be opened and closed, and calls must be started, in such a block."""
    if has_gevent():
        # The pool is new whenever the application has called `init_gevent`.
        _overlay(_prepare_grpc(), "g_gevent_threadpool", apply=lambda wait, arguments: wait(*arguments))
    with natively():
        yield


def cooperate() -> Callable[[], object]:
    """Tell gevent that other threads are at work, until the returned function is called.

    Otherwise it ends a program that only waits, for example while it is registered, as a deadlock.
    """
    if not has_gevent():
        return lambda: None
    _prepare_grpc()
    watcher = import_module("gevent").get_hub().loop.async_()
    watcher.start(lambda: None)
    return for_any_thread(watcher.stop)
