#!/usr/bin/env python3
"""Writes the Kustomize base, desk, backups and components from the Helm chart, which is their source. Needs helm and PyYAML.

generate.py: writes the files. Run it after changing the chart or ../observability/alerts.yml.
generate.py --check: fails if a file is out of date.

The base is the chart rendered with BASE. A component is the difference that some values make. The desk and backups each
have a folder, which an overlay lists in `resources`: every component then applies to it, and skips it where it is absent.
"""

import functools
import json
import pathlib
import re
import subprocess
import sys

import yaml

HERE = pathlib.Path(__file__).resolve().parent
HEADER = "# Generated from the Helm chart by deploy/kubernetes/generate.py.\n"
BASE = """
forKustomize: true
cluster: local
image: {repository: seriatim}
tls: {enabled: false}
desk: {enabled: true}
backups: {repository: s3://BUCKET/PATH}
monitoring: {enabled: true}
validators: {autoscaling: {maxReplicas: 10}}
nodes:
  count: 3
  members: [1, 2, 3]
  antiAffinity: preferred
  priorityClassName: ""
  persistence: {size: 20Gi}
  resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {cpu: "4", memory: 4Gi}}
"""
TLS = "tls.enabled=true"
HOSTS = "external.grpcHost=ledger.example.com,external.httpHost=ledger-http.example.com"
# Name: its description, the values that it presupposes, and the values that it stands for.
COMPONENTS = {
    "tls": ("Secures every connection with certificates from secrets. deploy/kubernetes/kustomize.md creates them.", "", TLS),
    "cert-manager": (
        "Secures every connection with certificates from cert-manager's CSI driver, for up to five nodes. Replaces `tls`.",
        "nodes.count=5",
        f"{TLS},tls.certManager.enabled=true,{HOSTS}",
    ),
    "ipv6": ("For pods that have IPv6 addresses, alone or as their first.", "", "ipv6=true"),
    "openshift": ("Lets OpenShift choose the user and the group, and allows the port of its DNS pods.", "", "openshift=true"),
    "openshift-cert-manager": (
        "Replaces `openshift` in an overlay with `cert-manager`. List it after that component.",
        f"{TLS},tls.certManager.enabled=true",
        "openshift=true",
    ),
    "pull-secret": ("Pulls the image with the secret `registry`.", "", "imagePullSecrets[0].name=registry"),
    "external-cluster-label": (
        "For a Prometheus with an external label `cluster`: the monitors do not set their own.",
        "",
        "monitoring.externalClusterLabel=true",
    ),
    "desk-token": (
        "The desk takes its administrator's token from the secret `desk-token`. List it after `cert-manager`.",
        "",
        "desk.tokenSecret=desk-token",
    ),
    "desk-keys": (
        "The desk takes its parties' keys from the secret `desk-keys`. List it after `cert-manager`.",
        "",
        "desk.keysSecret=desk-keys",
    ),
    "load-balancer": (
        "A LoadBalancer for outside clients. Use it only with TLS.",
        TLS,
        "loadBalancer.enabled=true,loadBalancer.sourceRanges={192.0.2.0/24}",
    ),
    "ingress": ("An Ingress for outside clients. Use it only with TLS.", TLS, f"ingress.enabled=true,{HOSTS}"),
    "gateway": ("Routes from a Gateway for outside clients. Use them only with TLS.", TLS, f"gateway.enabled=true,{HOSTS}"),
}


def helm_template(*arguments, values=""):
    command = ["helm", "template", "seriatim", HERE / "chart", "--kube-version=1.30.0", "--values=-", *arguments]
    done = subprocess.run(command, input=values, capture_output=True, text=True)
    if done.returncode != 0:
        raise ValueError(done.stderr)
    return done.stdout


@functools.cache
def render(*settings):
    """The text of each template, by its file name."""
    output = helm_template(*(f"--set={it}" for it in settings if it), values=BASE)
    documents = {}
    for part in re.split(r"^---\n# Source: seriatim/templates/", output, flags=re.MULTILINE)[1:]:
        name, text = part.split("\n", 1)
        documents.setdefault(name, []).append(text.strip() + "\n")
    return {name: "---\n".join(texts) for name, texts in sorted(documents.items())}


def by_name(*texts):
    return {(it["kind"], it["metadata"]["name"]): it for text in texts for it in yaml.load_all(text, yaml.CSafeLoader) if it}


def difference(old, new, path=""):
    """A JSON patch from `old` to `new`. It appends to lists without an index, so that components combine."""
    if old == new:
        return
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            child = f"{path}/{key.replace('~', '~0').replace('/', '~1')}"
            if key not in new:
                yield {"op": "remove", "path": child}
            elif key not in old:
                yield {"op": "add", "path": child, "value": new[key]}
            else:
                yield from difference(old[key], new[key], child)
    elif isinstance(old, list) and isinstance(new, list) and len(old) <= len(new):
        for index, pair in enumerate(zip(old, new)):
            yield from difference(*pair, f"{path}/{index}")
        for item in new[len(old) :]:
            yield {"op": "add", "path": f"{path}/-", "value": item}
    else:
        yield {"op": "test", "path": path, "value": old}
        yield {"op": "replace", "path": path, "value": new}


class Dumper(yaml.SafeDumper):
    """Indents lists and writes patches as blocks, like the overlays."""

    def increase_indent(self, flow=False, indentless=False):
        return super().increase_indent(flow, False)

    def represent_scalar(self, tag, value, style=None):
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def dump(value, flow=False):
    return yaml.dump(value, Dumper=Dumper, sort_keys=False, default_flow_style=flow, width=1000)


def patch(kind, name, operations):
    """An entry of `patches`, with short operations on one line each."""
    lines = ["- " + dump(it, flow=True) if len(json.dumps(it)) < 200 else dump([it]) for it in operations]
    return {"target": {"kind": kind, "name": name}, "patch": "".join(lines)}


def kustomization(kind, description, **fields):
    version = {"Kustomization": "v1beta1", "Component": "v1alpha1"}[kind]
    used = {name: value for name, value in fields.items() if value}
    return f"# {description}\n" + dump({"apiVersion": f"kustomize.config.k8s.io/{version}", "kind": kind, **used})


def base():
    files = dict(render("desk.enabled=false,backups.repository="))
    generators = []
    for (_, name), settings in by_name(files.pop("settings.yaml")).items():
        generators.append({"name": name, "literals": [f"{key}={value}" for key, value in settings["data"].items()]})
        # A new number concerns one pod, and must not restart the others.
        if name == "numbers":
            generators[-1]["options"] = {"disableNameSuffixHash": True}
    files["kustomization.yaml"] = kustomization(
        "Kustomization",
        "Three nodes, validators and a prover. Use an overlay: it sets the namespace, the image and the keys.",
        resources=list(files),
        labels=[{"pairs": {"app.kubernetes.io/name": "seriatim"}}],
        configMapGenerator=generators,
    )
    return files


def desk():
    description = "A desk. List it in an overlay's `resources`, beside the base."
    listing = kustomization("Kustomization", description, resources=["desk.yaml"])
    return {"desk.yaml": render("")["desk.yaml"], "kustomization.yaml": listing}


def backups():
    settings = by_name(render("")["settings.yaml"])["ConfigMap", "backups"]["data"]
    listing = kustomization(
        "Kustomization",
        "Continuous backups. List it in an overlay's `resources`, and set SERIATIM_BACKUP_REPOSITORY there.",
        resources=["backups.yaml"],
        labels=[{"pairs": {"app.kubernetes.io/name": "seriatim"}}],
        configMapGenerator=[{"name": "backups", "literals": [f"{key}={value}" for key, value in settings.items()]}],
    )
    return {"backups.yaml": render("")["backups.yaml"], "kustomization.yaml": listing}


def component(description, presupposed, values):
    before, after = render(presupposed), render(presupposed, values)
    files = {name: text for name, text in after.items() if name not in before}
    changed = by_name(*after.values())
    generators, patches = [], []
    for (kind, name), old in by_name(*before.values()).items():
        new = changed[kind, name]
        if new != old and kind == "ConfigMap":
            literals = [f"{key}={value}" for key, value in sorted(new["data"].items() - old["data"].items())]
            generators.append({"name": name, "behavior": "merge", "literals": literals})
        elif new != old:
            patches.append(patch(kind, name, difference(old, new)))
    text = kustomization("Component", description, resources=list(files), configMapGenerator=generators, patches=patches)
    return files | {"kustomization.yaml": text}


def generated():
    """Paths and their texts. The alerts come first, because the chart reads them."""
    alerts = (HERE.parent / "observability/alerts.yml").read_text()
    yield "chart/files/alerts.yml", "# Copied from deploy/observability by deploy/kubernetes/generate.py.\n" + alerts
    yield "overlays/production/priority.yaml", HEADER + render("nodes.priorityClassName=seriatim-nodes")["priority.yaml"]
    yield "rollout-guard.yaml", HEADER + render("rolloutGuard=true")["rollout-guard.yaml"]
    check = "--set=forKustomize=true,cluster=CLUSTER-NAME,check.cluster=CLUSTER-NAME,check.reportClaim=seriatim-check"
    for overlay, values in {"production": "", "dev": (HERE / "chart/values-dev.yaml").read_text()}.items():
        text = helm_template(check, "--show-only=templates/check.yaml", values=values)
        yield f"overlays/{overlay}/check.yaml", HEADER + re.sub(r"# Source: .*\n", "", text).removeprefix("---\n")
    folders = {"base": base(), "desk": desk(), "backups": backups()}
    folders |= {f"components/{name}": component(*it) for name, it in COMPONENTS.items()}
    for folder, files in folders.items():
        for name, text in files.items():
            yield f"{folder}/{name}", HEADER + text


def main(arguments):
    if arguments not in ([], ["--check"]):
        sys.exit(__doc__)
    for name, text in generated():
        path = HERE / name
        if path.exists() and path.read_text() == text:
            continue
        if arguments:
            sys.exit(f"{name} differs from its source: change the source, and run deploy/kubernetes/generate.py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)


if __name__ == "__main__":
    main(sys.argv[1:])
