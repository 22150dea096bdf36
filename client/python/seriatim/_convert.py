"""Converts parties and times to and from the forms that the extension uses."""

from __future__ import annotations

import math
import os
from datetime import datetime, timedelta, timezone
from functools import lru_cache
from typing import TypeAlias

from . import _native
from ._errors import Invalid

Duration: TypeAlias = float | timedelta
FilePath: TypeAlias = str | os.PathLike[str]

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
MILLISECOND = timedelta(milliseconds=1)
UNIX_MILLIS_MAX = (datetime.max.replace(tzinfo=timezone.utc) - EPOCH) // MILLISECOND
# Longer durations, including infinity, are treated as a century.
SECONDS_MAX = 100 * 365 * 86_400


@lru_cache(maxsize=65_536)
def to_party(text: str) -> _native.Party:
    if not isinstance(text, str):
        raise TypeError(f"a party must be a str, such as account.party, not {type(text).__name__}")
    return _native.Party(text)


def to_cursor(cursor: str | None) -> str | None:
    if isinstance(cursor, datetime):
        raise TypeError("a position must be a cursor: convert the time with ledger.cursor_at_time")
    return cursor


def to_millis(name: str, duration: Duration) -> int:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(duration).__name__}")
    if not seconds >= 0:
        raise Invalid(f"{name} must be zero or more seconds, not {seconds}")
    return math.ceil(round(min(seconds, SECONDS_MAX) * 1000, 3))


def to_unix_millis(name: str, time: datetime) -> int:
    if not isinstance(time, datetime):
        raise TypeError(f"{name} must be a datetime, not {type(time).__name__}")
    if time.utcoffset() is None:
        raise Invalid(f"{name} has no time zone: use an aware datetime, such as datetime.now(timezone.utc)")
    return max(0, (time - EPOCH) // MILLISECOND)


def from_unix_millis(millis: int) -> datetime:
    # A counterparty can choose an expiry beyond the year 9999.
    return EPOCH + min(millis, UNIX_MILLIS_MAX) * MILLISECOND
