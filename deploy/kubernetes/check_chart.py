"""Checks that the chart creates the objects of the overlays, passes its values on, and refuses bad ones.

check_chart.py BUILDS: BUILDS is the folder that builds.py wrote.
"""

import base64
import json
import pathlib
import re
import sys
from collections.abc import Iterator

from check import allowed, reaches_storage
from generate import COMPONENTS, HERE, by_name, difference, helm_template

ARGUMENTS = {name: [f"--set={values}"] for name, (_, _, values) in COMPONENTS.items()} | {
    "dev": ["--namespace=seriatim-dev", f"--values={HERE}/chart/values-dev.yaml"],
    "production": ["--namespace=seriatim", "--set=monitoring.enabled=true,backups.repository=s3://BUCKET/PATH"],
    "without-backups": ["--set=backups.repository="],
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
# Kustomize appends a hash to generated objects, and `helm template` appends one to the Job.
SUFFIX = re.compile(r"([nN]ame: (cluster|beginning|nodes|backups|\w+-key|seriatim-admission))-\w{10}$", re.MULTILINE)
BACKUPS = "backups.repository=s3://bucket/new"
NEW_IDS = "initialize=false," + ",".join(f"nodes.numbers.seriatim-node-{pod}={pod + 10}" for pod in range(1, 6))
RESTORE = f"{BACKUPS},{NEW_IDS},restore.from=s3://bucket/old"
STATE = f"restore.acceptState={'a' * 64}"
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
    "initializeUntil=tomorrow": "initializeUntil",
    "secrets.Keys.a=b": "Keys",
    "secrets.node-tls.a=b": "no TLS certificate and key for seriatim-node-1",
    "backups.repository=bucket/path": "repository",
    "backups.repository=/tmp/repository": "repository",
    f"{BACKUPS},backups.keep=30": "keep",
    f"{BACKUPS},backups.egressPorts={{0}}": "egressPorts",
    f"{NEW_IDS},restore.from=s3://bucket/old": "set backups.repository",
    f"{RESTORE},backups.repository=s3://bucket/old/": "refuses a restored ledger",
    f"{RESTORE},initialize=true": "initialize: false",
    f"{BACKUPS},initialize=false,restore.from=s3://bucket/old": "an unused id for every pod",
    f"{RESTORE},{STATE}": "one at a time",
    "prover.secondKeySecret=prover-key": "must not share a key",
    f"{BACKUPS},backups.continueFrom=s3://bucket/old": "set backups.keepLog",
    "restore.hold=true": "need restore.from",
}
NODE, VALIDATOR, PROVER, JOB = "seriatim-node", "seriatim-validator", "seriatim-prover", "seriatim-admission"
DESK, BACKUP = "seriatim-desk", "seriatim-backups"
# Values, and the workloads whose pods they replace.
RESTARTED = {
    "settings.SERIATIM_LOG=debug": {NODE, VALIDATOR, PROVER, DESK, BACKUP},
    "initialize=false": {NODE},
    "nodes.count=7": {VALIDATOR, PROVER, DESK, BACKUP},
    "backups.repository=s3://bucket/other": {BACKUP},
    "secrets.backup-storage.AWS_REGION=other": {BACKUP},
    "secrets.prover-tls.a=b": set(),
    "backups.keepLog=forever": {BACKUP, PROVER},
    STATE: set(),
    "nodes.numbers.seriatim-node-2=6": set(),
    f"image.digest=sha256:{'0' * 64}": {NODE, VALIDATOR, PROVER, DESK, BACKUP, JOB},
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
    objects = by_name(SUFFIX.sub(r"\1", helm_template(f"--set=desk.enabled=true,{BACKUPS}", *arguments)))
    return {name: it["spec"]["template"] for (_, name), it in objects.items() if "template" in it.get("spec", {})}


def rendered(values):
    return by_name(SUFFIX.sub(r"\1", helm_template(f"--set={values}")))


def secret_faults():
    files = {"tls.key": "first line\n  second: line\n", "NUMBER": "0123"}
    objects = by_name(helm_template(values=json.dumps({"secrets": {"full": files, "empty": {}}})))
    if {name: base64.b64decode(it).decode() for name, it in objects["Secret", "full"]["data"].items()} != files:
        yield "a secret's content changes"
    if any(objects["Secret", it]["metadata"]["annotations"] != {"helm.sh/resource-policy": "keep"} for it in ("full", "empty")):
        yield "uninstalling deletes secrets"


def egress_faults():
    for values, expected in {
        RESTORE: {443},
        f"{RESTORE},backups.egressPorts={{9000}}": {9000},
        f"{RESTORE},backups.egressPorts=null": set(),
        f"{RESTORE},backups.egressPorts=null,backups.extraEgress[0].ports[0].port=80": {80},
    }.items():
        objects = rendered(values)
        policies = [it for (kind, _), it in objects.items() if kind == "NetworkPolicy"]
        for workload in [("Deployment", BACKUP), ("Job", "seriatim-restore")]:
            labels = objects[workload]["spec"]["template"]["metadata"]["labels"]
            found = {port for port in (80, 443, 9000) if reaches_storage(policies, labels, port)}
            if found != expected:
                yield f"with {values}, {workload[1]} reaches the ports {found}"


def prover_faults() -> Iterator[str]:
    objects = rendered(f"{BACKUPS},backups.keepLog=forever,prover.secondKeySecret=second,monitoring.enabled=true")
    policies = [it for (kind, _), it in objects.items() if kind == "NetworkPolicy"]
    node = objects["StatefulSet", NODE]["spec"]["template"]["metadata"]["labels"]
    for name, key in [(PROVER, "prover-key"), (f"{PROVER}-2", "second")]:
        pod = objects["Deployment", name]["spec"]["template"]
        labels, spec = pod["metadata"]["labels"], pod["spec"]
        variables = {it["name"]: it.get("value") for it in spec["containers"][0]["env"]}
        peer = objects["Service", variables["SERIATIM_PEERS"].removesuffix(":7480")]["spec"]["selector"]
        for called, port in [(peer, 7480), (node, 7400)]:
            if not (allowed(policies, "egress", labels, called, None, port) and allowed(policies, "ingress", called, labels, None, port)):
                yield f"{name} does not reach {called}"
        if not reaches_storage(policies, labels, 443) or spec["serviceAccountName"] != BACKUP:
            yield f"{name} cannot read the archive"
        if {it["secret"]["secretName"] for it in spec["volumes"] if "secret" in it} != {key, "backup-key", "prover-tls"}:
            yield f"{name} has the wrong keys"
        (rule,) = spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        if rule["labelSelector"]["matchLabels"] != peer or peer.items() <= labels.items():
            yield f"{name} may share a machine with its peer"
    reader = rendered(f"{BACKUPS},backups.keepLog=forever,prover.archiveSecret=reader")["Deployment", PROVER]["spec"]["template"]["spec"]
    if any(name in str(reader) for name in (BACKUP, "backup-storage", "'secretName': 'backup-key'")):
        yield "a prover with its own credentials also has those of the backup process"


def restore_faults():
    for values, expected in {
        RESTORE: {VALIDATOR, "seriatim-restore"},
        f"{BACKUPS},{NEW_IDS},{STATE}": {VALIDATOR, NODE, "seriatim-join"},
        f"{BACKUPS},{NEW_IDS}": {VALIDATOR, NODE, PROVER, BACKUP, JOB},
    }.items():
        specs = {name: it["spec"] for (_, name), it in rendered(values).items() if "template" in it.get("spec", {})}
        running = {name for name, spec in specs.items() if spec.get("replicas", 1) > 0}
        if running != expected:
            yield f"{values} runs {running} instead of {expected}"
    for until in ("2026-12-24T17:30:00Z", "12345678"):
        job = pods(f"--set={RESTORE},restore.hold=true,restore.until={until}")["seriatim-restore"]
        if not {"--id=11", "--hold", f"--until={until}"} <= set(job["spec"]["containers"][0]["args"]):
            yield f"the restore does not get the id, the hold or {until}"
    join = pods(f"--set={NEW_IDS},{STATE}")["seriatim-join"]["spec"]
    joined = [it["args"][2:] for it in join["initContainers"][1:] + join["containers"]]
    if joined != [[f"1{pod}", f"seriatim-node-{pod}.seriatim-nodes:7400"] for pod in range(2, 6)]:
        yield f"the restore joins {joined}"
    limit = "--set=initializeUntil=2026-12-24T17:30:00Z"
    if pods(limit) != pods(limit, "--set=initialize=false,nodes.members={1,6,3,4,5},nodes.numbers.seriatim-node-2=6"):
        yield "with initializeUntil, replacing a node restarts other pods"


def faults(builds):
    yield from secret_faults()
    yield from egress_faults()
    yield from prover_faults()
    yield from restore_faults()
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
        changed = {name for name, pod in pods(f"--set={values}").items() if pod != before.get(name, pod)}
        if changed != expected:
            yield f"{values} restarts {changed} instead of {expected}"


sys.exit("\n".join(faults(pathlib.Path(sys.argv[1]))) or 0)
