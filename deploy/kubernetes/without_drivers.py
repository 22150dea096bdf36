"""Does what cert-manager's CSI driver and OpenShift would do to the manifests on standard input, in a cluster without them.

without_drivers.py CA: CA is a directory with ca.crt and ca.key. Each mounted CSI volume becomes a secret with an RSA key and
the requested certificate, and each pod gets a user that the image does not know.
"""

import pathlib
import string
import subprocess
import sys
import tempfile
from typing import Any

import yaml  # type: ignore[import-untyped]


def issue(attributes: dict[str, str], pod: str, authority: pathlib.Path) -> dict[str, str]:
    """The files that the driver would give to a pod."""
    request = {
        name.removeprefix("csi.cert-manager.io/"): string.Template(value).substitute(
            POD_NAME=pod, POD_NAMESPACE="seriatim"
        )
        for name, value in attributes.items()
    }
    kinds = {"uri-sans": "URI", "dns-names": "DNS", "ip-sans": "IP"}
    names = [f"{kind}:{it}" for field, kind in kinds.items() if field in request for it in request[field].split(",")]
    usages = [f"{side}Auth" for side in ("client", "server") if f"{side} auth" in request["key-usages"]]
    command = ["openssl", "req", "-newkey", "rsa:2048", "-noenc", "-keyout", "tls.key", "-out", "tls.crt"]
    command += ["-CA", f"{authority}/ca.crt", "-CAkey", f"{authority}/ca.key", "-days", "90"]
    command += ["-subj", f"/CN={request['common-name']}", "-addext", "basicConstraints=critical,CA:FALSE"]
    command += ["-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"]
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
        return {it.name: it.read_text() for it in [*pathlib.Path(directory).iterdir(), authority / "ca.crt"]}


def main(authority: pathlib.Path) -> None:
    objects: list[Any] = list(yaml.safe_load_all(sys.stdin))
    for workload in [it for it in objects if "template" in it.get("spec", {})]:
        pod = workload["spec"]["template"]["spec"]
        pod["securityContext"] |= {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}
        requests = {it["name"]: it["csi"]["volumeAttributes"] for it in pod["volumes"] if "csi" in it}
        pod["volumes"] = [it for it in pod["volumes"] if "csi" not in it]
        mounts = [mount for it in pod.get("initContainers", []) + pod["containers"] for mount in it["volumeMounts"]]
        for number, mount in enumerate(it for it in mounts if it["name"] in requests):
            # Each node reads the directory with its pod's name.
            name = mount["mountPath"].removeprefix("/tls").strip("/") or workload["metadata"]["name"]
            files = issue(requests[mount["name"]], name, authority)
            mount["name"] = f"{name}-{number}"
            metadata = {"name": mount["name"], "namespace": "seriatim"}
            objects.append({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": files})
            pod["volumes"].append(
                {"name": mount["name"], "secret": {"secretName": mount["name"], "defaultMode": 0o440}}
            )
    yaml.safe_dump_all(objects, sys.stdout)


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve())
