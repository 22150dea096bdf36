"""Changes a small Python package. The checker must report every break, and accept every compatible change."""

import sys
import unittest
from types import ModuleType
from unittest.mock import patch

from python_api import broken, module_facts

SOURCE = """
import dataclasses, enum
__all__ = ["Account", "Amount", "Invalid", "State", "connect"]
def connect(endpoints, *, ledger, timeout=30): pass
class Invalid(ValueError):
    code: int = 307
class State(enum.Enum):
    SETTLED = "settled"
@dataclasses.dataclass(frozen=True)
class Amount:
    asset: str
    units: int
class _Base:
    @property
    def party(self): pass
class Account(_Base):
    async def pay(self, reference, to): pass
    def __enter__(self): pass
    def _helper(self): pass
"""


def facts(source):
    module = ModuleType("sdk")
    with patch.dict(sys.modules, sdk=module):
        exec(source, vars(module))  # noqa: S102
    return set(module_facts(module))


def findings(old, new):
    assert old in SOURCE
    return broken(sorted(facts(SOURCE)), facts(SOURCE.replace(old, new)))


class PythonApi(unittest.TestCase):
    def test_breaks_are_reported(self):
        for old, new, expected in [
            (', "connect"]', "]", "sdk.connect"),
            ("def pay", "def send", "sdk.Account.pay is a coroutine function"),
            ("async def pay", "def pay", "sdk.Account.pay is a coroutine function"),
            ("reference, to", "to, reference", "sdk.Account.pay takes to at position 1"),
            ("reference, to", "reference, to, /", "sdk.Account.pay takes to by keyword"),
            ("reference, to", "reference, to, amount", "sdk.Account.pay requires (reference, to)"),
            ("timeout=30", "timeout", "sdk.connect requires (endpoints, ledger)"),
            ("timeout=30", "deadline=30", "sdk.connect takes timeout by keyword"),
            ("Invalid(ValueError)", "Invalid(Exception)", "sdk.Invalid extends ValueError"),
            ("code: int", "number: int", "sdk.Invalid.code is an attribute"),
            ('"settled"', '"done"', "sdk.State.SETTLED = 'settled'"),
            ("units: int", "units: int\n    decimals: int", "sdk.Amount requires (asset, units)"),
            ("frozen=True", "frozen=False", "sdk.Amount supports __hash__"),
            ("    @property\n", "", "sdk.Account.party is an attribute"),
            ("__enter__", "_enter", "sdk.Account supports __enter__"),
        ]:
            with self.subTest(new):
                self.assertIn(expected, findings(old, new))

    def test_compatible_changes_are_accepted(self):
        for old, new in [
            ("reference, to", "reference, to=None"),
            ("reference, to", "reference, to, amount=None"),
            ("*, ledger", "ledger"),
            ("units: int", "units: int\n    decimals: int = 2"),
            ('"settled"', '"settled"\n    OPEN = "open"'),
            ("_helper", "_other"),
        ]:
            with self.subTest(new):
                self.assertEqual(findings(old, new), [])
