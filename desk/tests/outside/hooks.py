"""What `run` adds to Schemathesis."""

import re

import schemathesis
from schemathesis.core.parameters import ParameterLocation

# `run` has ordered at least this many transactions.
LOG_SIZE = 10


@schemathesis.hook
def after_call(context, case, response):
    """Notes the operations whose success was checked against its schema."""
    if 200 <= response.status_code < 300:
        with open("succeeded", "a") as file:
            print(case.operation.definition.raw["operationId"], file=file)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Asks only for sizes that the log has. For a larger one, a node rightly waits some seconds and then answers 309 StaleRead."""
    if not isinstance(case.query, dict):
        return
    level, new = case.query.get("consistency"), str(case.query.get("new"))
    if isinstance(level, str) and (size := re.fullmatch("at-least:([0-9]+)", level)):
        case.query["consistency"] = f"at-least:{min(int(size[1]), LOG_SIZE)}"
    if re.fullmatch("[0-9]+", new) and LOG_SIZE < int(new) < 2**64:
        case.query["new"] = str(LOG_SIZE)


@schemathesis.check
def invalid_instruction_fails(context, response, case):
    """Stands for `negative_data_rejection` where instructions are sent: in an array, each fails by itself under the status 200."""
    if case.operation.label not in ["POST /v1/settlements", "POST /v1/instructions"] or response.status_code != 200:
        return
    body = case.meta.components.get(ParameterLocation.BODY) if case.meta else None
    if body and body.mode.is_negative:
        results = response.json()
        assert isinstance(results, list) and any("problem" in result for result in results), "an invalid request was carried out"
