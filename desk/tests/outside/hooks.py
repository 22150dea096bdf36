"""What `run` adds to Schemathesis."""

import re

import schemathesis


@schemathesis.hook
def after_call(context, case, response):
    """Notes the operations whose success was checked against its schema."""
    if 200 <= response.status_code < 300:
        with open("succeeded", "a") as file:
            print(case.operation.definition.raw["operationId"], file=file)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Asks only for sizes that the log has. For a larger one, a node rightly waits some seconds and then answers 309 StaleRead."""
    level = case.query.get("consistency") if isinstance(case.query, dict) else None
    if isinstance(level, str) and (size := re.fullmatch("at-least:([0-9]+)", level)):
        case.query["consistency"] = f"at-least:{int(size[1]) % 10}"
