"""Builds the overlays for `test`, alone and with components.

builds.py DEPLOY OUT: DEPLOY is a disposable copy of `deploy`. Writes OUT/builds/NAME.yaml, and every distinct object once
more for its schema: built-in kinds to OUT/built-in.yaml, and custom kinds as typed constants to OUT/custom.ts.
"""

import json
import pathlib
import re
import secrets
import subprocess
import sys

import yaml

# An overlay and its further components. `renumbered` is the guide's patch for a node with a new number, `desk` is a
# resource, and `without-backups` is a copy of the overlay from a release that had none.
BUILDS = [
    "dev",
    "chaos",
    "production",
    "production+without-backups",
    "production+flux",
    "production+desk+desk-token+desk-keys",
    "production+desk+ipv6+external-cluster-label+pull-secret+load-balancer+ingress+gateway",
    "production+desk+cert-manager+ingress+renumbered",
    "production+desk+cert-manager+openshift-cert-manager+desk-token",
    "production+openshift",
    "production+desk+openshift",
]
STANDALONE = ["restore.yaml", "rollout-guard.yaml", "issuer.yaml", "reports.yaml", "overlays/dev/check.yaml", "overlays/production/check.yaml"]
# The packages of @kubernetes-models that have the types of custom kinds.
PACKAGES = {
    "monitoring.coreos.com/v1": "prometheus-operator",
    "gateway.networking.k8s.io/v1": "gateway-api",
    "cert-manager.io/v1": "cert-manager",
}
WITHOUT_SCHEMA = "chaos-mesh.org/v1alpha1"


def build(deploy, name):
    overlay, *components = name.split("+")
    path = deploy / "kubernetes/overlays" / overlay / "kustomization.yaml"
    original = path.read_text()
    edited = yaml.safe_load(original)
    for component in components:
        if component == "cert-manager":
            edited["components"].remove("../../components/tls")
        if component == "renumbered":
            edited = yaml.safe_load(json.dumps(edited).replace("id = 2", "id = 6").replace(",2=", ",6="))
            edited["patches"] += yaml.safe_load(re.search(r"```yaml\n(- target[^`]*)", (deploy / "kubernetes/kustomize.md").read_text())[1])
        elif component == "without-backups":
            edited["resources"].remove("../../backups")
            edited["configMapGenerator"] = [it for it in edited["configMapGenerator"] if it["name"] != "backups"]
        elif component == "desk":
            edited["resources"].append("../../desk")
        else:
            edited["components"].append(f"../../components/{component}")
    path.write_text(yaml.safe_dump(edited))
    text = subprocess.check_output(["kubectl", "kustomize", path.parent], text=True)
    path.write_text(original)
    return text


def typed(objects):
    for number, thing in enumerate(objects):
        kind, version = thing["kind"], thing["apiVersion"]
        yield f'import {{ I{kind} as Kind{number} }} from "@kubernetes-models/{PACKAGES[version]}/{version}/{kind}";'
        yield f"export const object{number}: Kind{number} = {json.dumps(thing)};"


def main(deploy, out):
    unused = {it.name for it in (deploy / "kubernetes/components").iterdir()} - {"tls", *"+".join(BUILDS).split("+")}
    if unused:
        sys.exit(f"no build has the components {unused}")
    keys = deploy / "kubernetes/overlays/dev/keys"
    keys.mkdir()
    for role in ("validator", "prover"):
        (keys / f"{role}.key").write_text(secrets.token_hex(32))
    (out / "builds").mkdir()
    texts = [(deploy / "kubernetes" / it).read_text() for it in STANDALONE]
    for name in BUILDS:
        texts.append(build(deploy, name))
        (out / f"builds/{name}.yaml").write_text(texts[-1])
    objects = {json.dumps(it): it for text in texts for it in yaml.load_all(text, yaml.CSafeLoader)}.values()
    (out / "built-in.yaml").write_text(yaml.safe_dump_all(it for it in objects if it["apiVersion"] not in {*PACKAGES, WITHOUT_SCHEMA}))
    (out / "custom.ts").write_text("\n".join(typed(it for it in objects if it["apiVersion"] in PACKAGES)))
    print(f"  {len(objects)} distinct objects; without a schema: {WITHOUT_SCHEMA}")


main(*map(pathlib.Path, sys.argv[1:]))
