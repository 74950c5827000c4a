"""Waits for a state."""

import threading
import time
from collections.abc import Callable

# Timeout of a step, in seconds.
TIMEOUT = 90
# Set when the run is interrupted, so that no thread waits for its timeout.
INTERRUPTED = threading.Event()
# The errors that mean "not yet". `harness.kafka` adds that of its client.
TRANSIENT: list[type[Exception]] = [OSError]


class TimedOut(AssertionError):
    pass


def wait_until[T](
    what: str, poll: Callable[[], T | None], timeout: float = TIMEOUT, retry: tuple[type[Exception], ...] = ()
) -> T:
    """Returns the first true result of `poll`, which may raise the errors in `TRANSIENT` and `retry` until then."""
    started, errors = time.monotonic(), (*TRANSIENT, *retry)
    last = ""
    while True:
        try:
            if found := poll():
                return found
        except errors as error:
            last = f" ({error})"

        waited = time.monotonic() - started
        if waited > timeout:
            raise TimedOut(f"timed out after {timeout:.0f} s waiting for {what}{last}")
        # The pauses grow with the wait, so that it costs the nodes little.
        if INTERRUPTED.wait(max(0.05, waited / 50)):
            raise KeyboardInterrupt


def eventually(poll: Callable[[], object], timeout: float = TIMEOUT) -> bool:
    """Whether `wait_until` succeeds."""
    try:
        return bool(wait_until("a condition", poll, timeout))
    except TimedOut:
        return False
