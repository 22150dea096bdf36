"""Checks that the chart creates the objects of the overlays, passes its values on, and refuses bad ones.

check_chart.py BUILDS: BUILDS is the folder that builds.py wrote.
"""

import pathlib
import re
import sys

from generate import COMPONENTS, HERE, by_name, difference, helm_template

ARGUMENTS = {name: [f"--set={values}"] for name, (_, _, values) in COMPONENTS.items()} | {
    "dev": ["--namespace=seriatim-dev", f"--values={HERE}/chart/values-dev.yaml"],
    "production": ["--namespace=seriatim", "--set=monitoring.enabled=true"],
    "desk": ["--set=desk.enabled=true"],
    "renumbered": ["--set=nodes.numbers.seriatim-node-2=6,nodes.members={1,6,3,4,5}"],
}
KUSTOMIZE_ONLY = {"chaos", "flux"}
# The lines in which a release may differ from an overlay.
TOOL_SPECIFIC = re.compile(
    r"^ *(app.kubernetes.io/(instance|managed-by):|helm.sh/chart:|ttlSecondsAfterFinished:"
    r"|annotations:( \{helm.sh/resource-policy|(\n *checksum/.*)+)).*\n",
    re.MULTILINE,
)
# Kustomize appends a hash to generated objects, and the chart appends the revision to the Job.
SUFFIX = re.compile(r"([nN]ame: (cluster|beginning|nodes|\w+-key|seriatim-admission))-(\w{10}|1)$", re.MULTILINE)
# Values, and a part of the error that they cause.
REFUSED = {
    "node.count=3": "node",
    "nodes.count=2": "count",
    "nodes.count=3": "nodes.members",
    "nodes.numbers.node-2=6": "not a node's pod",
    "nodes.numbers.seriatim-node-2=3": "same node id",
    "nodes.persistence.size=200GB": "size",
    "desk.replicas=2": "replicas",
    "check.cluster=staging": "must repeat",
    "ingress.enabled=true": "external.grpcHost",
    "loadBalancer.enabled=true": "sourceRanges",
    "gateway.enabled=true,external.grpcHost=a.example,tls.enabled=false": "needs tls.enabled",
    "tls.certManager.enabled=true,tls.enabled=false": "needs tls.enabled",
}
NODE, VALIDATOR, PROVER, JOB = "seriatim-node", "seriatim-validator", "seriatim-prover", "seriatim-admission-1"
DESK = "seriatim-desk"
# Values, and the workloads whose pods they replace.
RESTARTED = {
    "settings.SERIATIM_LOG=debug": {NODE, VALIDATOR, PROVER, DESK},
    "initialize=false": {NODE},
    "nodes.count=7": {VALIDATOR, PROVER, DESK},
    "nodes.numbers.seriatim-node-2=6": set(),
    f"image.digest=sha256:{'0' * 64}": {NODE, VALIDATOR, PROVER, DESK, JOB},
    "nodes.nodeSelector.disk=fast": {NODE},
    "validators.tolerations[0].operator=Exists": {VALIDATOR},
    "desk.keysSecret=keys": {DESK},
    "desk.enabled=false": set(),
    "check.cluster=production": set(),
    "prover.extraEnv[0].name=A,admission.podLabels.a=b,nodes.podAnnotations.a=b": {PROVER, JOB, NODE},
}


def comparable(text):
    objects = by_name(SUFFIX.sub(r"\1", TOOL_SPECIFIC.sub("", text)))
    return {f"{kind} {name}": it for (kind, name), it in objects.items() if kind not in ("Namespace", "Secret")}


def pods(*arguments):
    objects = by_name(helm_template("--set=desk.enabled=true", *arguments))
    return {name: it["spec"]["template"] for (_, name), it in objects.items() if "template" in it.get("spec", {})}


def faults(builds):
    for path in builds.iterdir():
        parts = path.stem.split("+")
        if KUSTOMIZE_ONLY.isdisjoint(parts):
            chart = helm_template(*(it for part in parts for it in ARGUMENTS[part]))
            for change in difference(comparable(path.read_text()), comparable(chart)):
                yield f"the chart differs from {path.stem}: {change}"
    for values, words in REFUSED.items():
        try:
            helm_template(f"--set={values}")
            yield f"the chart accepts {values}"
        except ValueError as error:
            if words not in str(error):
                yield f"{values} is refused for another reason: {error}"
    before = pods()
    for values, expected in RESTARTED.items():
        changed = {name for name, pod in pods(f"--set={values}").items() if pod != before[name]}
        if changed != expected:
            yield f"{values} restarts {changed} instead of {expected}"


sys.exit("\n".join(faults(pathlib.Path(sys.argv[1]))) or 0)
