"""A stand-in for a Kubernetes cluster on a Docker engine, with as much of kubectl and the controllers as `walk` needs.

Pods are containers with the environment, arguments, files, user and restrictions of the manifests. Volumes have the owner
that a kubelet would give them, and nodes and the desk have the names of their Services.

    stand_in.py control            runs the pods until it is stopped, then removes them
    stand_in.py kubectl ARGUMENT…  a user's command; there is only one namespace
    stand_in.py helm ARGUMENT…     `helm upgrade --install`, which applies the output of `helm template`
    stand_in.py gateway            prints this machine's address in the pods' network
    stand_in.py lose-disk POD      kills the pod's process and empties its disk
    stand_in.py address POD        prints the pod's address

STAND_IN is its working folder, STAND_IN_IMAGE and STAND_IN_HARNESS_IMAGE the images, STAND_IN_KUSTOMIZE the command that builds an overlay,
and STAND_IN_HELM the real helm. Unknown commands fail. There is no scheduler, and network policies, limits and `preStop` are ignored. Needs root to set owners.
"""

import asyncio
import base64
import contextlib
import fcntl
import hashlib
import http.client
import itertools
import json
import os
import pathlib
import re
import shutil
import signal
import ssl
import string
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import yaml

import immutable

FOLDER = pathlib.Path(os.environ["STAND_IN"])
RUN = f"stand-in-{hashlib.sha256(str(FOLDER).encode()).hexdigest()[:8]}"
SUBNET = f"10.213.{int(RUN[-2:], 16)}"
# The identity that OpenShift might assign to a pod that names none.
ASSIGNED = {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}
FILES_IMAGE = "stand-in-files:2"
LIMIT_S = 300
ADDRESSES = itertools.cycle(f"{SUBNET}.{last}" for last in range(10, 255))
# Each `kubectl port-forward` runs for as long as its file here exists.
FORWARDS = FOLDER / "forwards"


def fail(words):
    raise SystemExit(f"error: {words}")


def docker(*arguments, check=True, **options):
    done = subprocess.run(["docker", *arguments], capture_output=True, text=True, **options)
    if check and done.returncode != 0:
        fail(f"docker {' '.join(arguments)}\n{done.stdout}{done.stderr}")
    return done


def await_that(what, holds, seconds=LIMIT_S):
    end = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > end:
            fail(f"timed out: {what}")
        time.sleep(0.5)


def key(thing):
    return f"{thing['kind']}/{thing['metadata']['name']}"


@contextlib.contextmanager
def objects():
    """The applied objects, by kind and name. Changes to them are saved."""
    path = FOLDER / "objects.json"
    with open(FOLDER / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        before = path.read_text() if path.exists() else "{}"
        found = json.loads(before)
        yield found
        after = json.dumps(found)
        if after != before:
            path.write_text(after)


def read():
    with objects() as found:
        return found


def labels_of(thing):
    return thing["metadata"].get("labels", {})


def containers():
    """The existing pods by name, with their state, template and claims."""
    form = '{{.Names}}\t{{.State}}\t{{.Label "template"}}\t{{.Label "claims"}}'
    listed = docker("ps", "--all", "--filter", f"name={RUN}-", "--format", form).stdout.splitlines()
    rows = [line.split("\t") for line in listed]
    return {name.removeprefix(f"{RUN}-"): (state, template, claims.split(",")) for name, state, template, claims in rows}


def is_ready(pod, spec):
    if containers().get(pod, ("",))[0] != "running":
        return False
    container = spec["containers"][0]
    if "readinessProbe" not in container:
        return True
    probe = container["readinessProbe"]["httpGet"]
    port = next(it["containerPort"] for it in container["ports"] if it["name"] == probe["port"])
    address = address_of(pod, check=False)
    if not address:
        return False
    if probe.get("scheme") == "HTTPS":
        # a kubelet does not verify the certificate either
        connection = http.client.HTTPSConnection(address, port, timeout=5, context=ssl._create_unverified_context())
    else:
        connection = http.client.HTTPConnection(address, port, timeout=5)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", probe["path"])
        return connection.getresponse().status == 200
    return False


def is_current(pod, template):
    return containers().get(pod, ("", ""))[1] == version_of(template) and is_ready(pod, template["spec"])


def files_image():
    """Builds an image from this machine's `tar` and `sleep`, so that no registry is needed."""
    if docker("image", "inspect", FILES_IMAGE, check=False).returncode == 0:
        return
    with tempfile.TemporaryDirectory() as root:
        for program in ("tar", "sleep"):
            path = shutil.which(program)
            for file in [path, *re.findall(r"/\S+", subprocess.run(["ldd", path], capture_output=True, text=True).stdout)]:
                to = pathlib.Path(root + file)
                to.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, to)
        packed = subprocess.run(["tar", "-C", root, "-c", "."], capture_output=True, check=True).stdout
    subprocess.run(["docker", "import", "-", FILES_IMAGE], input=packed, capture_output=True, check=True)


class Kubelet:
    """Runs pods as containers."""

    def __init__(self, found):
        self.found = found

    def data(self, kind, name):
        if f"{kind}/{name}" not in self.found:
            fail(f"{kind} {name} is not there yet")
        data = self.found[f"{kind}/{name}"].get("data", {})
        return {file: base64.b64decode(value).decode() for file, value in data.items()} if kind == "Secret" else data

    def environment(self, container, pod, address):
        fields = {"metadata.name": pod, "status.podIP": address}
        variables = {}
        for source in container.get("envFrom", []):
            kind, reference = ("Secret", "secretRef") if "secretRef" in source else ("ConfigMap", "configMapRef")
            variables.update(self.data(kind, source[reference]["name"]))
        for variable in container.get("env", []):
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = fields[source["fieldRef"]["fieldPath"]]
            elif "configMapKeyRef" in source:
                value = self.data("ConfigMap", source["configMapKeyRef"]["name"])[source["configMapKeyRef"]["key"]]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], variable["value"])
            variables[variable["name"]] = value
        return variables

    def mounts(self, spec, container, pod, claims, group):
        issued = {}
        volumes = {it["name"]: it for it in spec.get("volumes", [])}
        for mount in container.get("volumeMounts", []):
            volume, path = volumes.get(mount["name"], {}), mount["mountPath"]
            claim = claims.get(mount["name"]) or volume.get("persistentVolumeClaim", {}).get("claimName")
            if "emptyDir" in volume:
                yield from ("--tmpfs", f"{path}:mode=1777")
                continue
            if "csi" in volume:
                if volume["name"] not in issued:
                    issued[volume["name"]] = self.issue(volume["csi"]["volumeAttributes"], pod)
                yield from ("--volume", f"{issued[volume['name']]}:{path}:ro")
                continue
            if claim:
                folder = FOLDER / "disks" / claim
                folder.mkdir(parents=True, exist_ok=True)
            else:
                folder = pathlib.Path(tempfile.mkdtemp(dir=FOLDER))
                self.fill(folder, volume, group)
            os.chown(folder, 0, group)
            os.chmod(folder, 0o2775)
            yield from ("--volume", f"{folder}:{path}{':ro' if mount.get('readOnly') else ''}")

    def issue(self, attributes, pod):
        """A folder with an RSA key and the certificate that a volume of cert-manager's CSI driver requests."""
        expand = lambda value: string.Template(value).substitute(POD_NAME=pod, POD_NAMESPACE="seriatim")
        request = {name.removeprefix("csi.cert-manager.io/"): expand(value) for name, value in attributes.items()}
        issuer = self.found[f"{request['issuer-kind']}/{request['issuer-name']}"]
        authority = self.data("Secret", issuer["spec"]["ca"]["secretName"])
        kinds = {"uri-sans": "URI", "dns-names": "DNS", "ip-sans": "IP"}
        names = [f"{kind}:{it}" for field, kind in kinds.items() if field in request for it in request[field].split(",")]
        usages = [f"{side}Auth" for side in ("client", "server") if f"{side} auth" in request["key-usages"]]
        folder = pathlib.Path(tempfile.mkdtemp(dir=FOLDER))
        (folder / "ca.crt").write_text(authority["tls.crt"])
        (folder / "ca.key").write_text(authority["tls.key"])
        command = "openssl req -newkey rsa:2048 -noenc -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -days 90".split()
        command += ["-subj", f"/CN={request['common-name']}", "-addext", "basicConstraints=critical,CA:FALSE"]
        command += ["-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
        (folder / "ca.key").unlink()
        for path in [folder, *folder.iterdir()]:
            os.chown(path, 0, int(request.get("fs-group", 0)))
            os.chmod(path, 0o550 if path.is_dir() else 0o440)
        return folder

    def fill(self, folder, volume, group):
        if "configMap" in volume:
            files, mode = self.data("ConfigMap", volume["configMap"]["name"]), 0o644
        else:
            files, mode = self.data("Secret", volume["secret"]["secretName"]), volume["secret"]["defaultMode"]
        for name, text in files.items():
            (folder / name).write_text(text)
            os.chmod(folder / name, mode)
            os.chown(folder / name, 0, group)

    def run(self, spec, container, pod, template="", names=(), claims=None, wait=False):
        claims = claims or {}
        address = next(ADDRESSES)
        security, user = container["securityContext"], ASSIGNED | spec["securityContext"]
        group = user["fsGroup"]
        own = [it["persistentVolumeClaim"]["claimName"] for it in spec.get("volumes", []) if "persistentVolumeClaim" in it]
        options = ["--name", f"{RUN}-{pod}", "--network", RUN, "--ip", address, "--label", f"template={template}"]
        options += ["--label", f"claims={','.join([*claims.values(), *own])}"]
        options += [option for name in names for option in ("--network-alias", name)]
        options += ["--user", f"{user['runAsUser']}:{user['runAsGroup']}", "--security-opt", "no-new-privileges"]
        options += ["--group-add", str(group), "--no-healthcheck"]
        options += [f"--cap-drop={capability}" for capability in security["capabilities"]["drop"]]
        options += ["--read-only"] if security["readOnlyRootFilesystem"] else []
        options += list(self.mounts(spec, container, pod, claims, group))
        variables = self.environment(container, pod, address)
        options += [option for name, value in variables.items() for option in ("--env", f"{name}={value}")]
        arguments = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], it) for it in container.get("args", [])]
        image = os.environ["STAND_IN_HARNESS_IMAGE" if "-harness:" in container["image"] else "STAND_IN_IMAGE"]
        if "command" in container:
            files_image()
            image, arguments = FILES_IMAGE, container["command"]
        done = docker("run", *(["--rm"] if wait else ["--detach"]), *options, image, *arguments, check=False)
        if done.returncode != 0 and not wait:
            docker("rm", "--force", f"{RUN}-{pod}", check=False)
            fail(f"{pod} does not start: {done.stderr}")
        return done


def end_pod(pod, spec):
    """Stops a pod as Kubernetes does, and records an unclean exit as a fault."""
    inspect = lambda what: docker("inspect", "--format", what, f"{RUN}-{pod}", check=False).stdout.strip()
    ran = inspect("{{.State.Running}}") == "true"
    docker("stop", "-t", str(spec.get("terminationGracePeriodSeconds", 30)), f"{RUN}-{pod}", check=False)
    code = inspect("{{.State.ExitCode}}")
    if ran and code != "0" and any("command" not in container for container in spec["containers"]):
        with open(FOLDER / "faults", "a") as faults:
            faults.write(f"{pod} ended with {code} instead of in order\n{docker('logs', '--tail', '20', f'{RUN}-{pod}').stderr}\n")
    docker("rm", "--volumes", f"{RUN}-{pod}", check=False)
    end_forwards(pod)


def end_forwards(pod="*"):
    for file in FORWARDS.glob(f"{pod}.*"):
        file.unlink(missing_ok=True)


def version_of(template):
    return hashlib.sha256(json.dumps(template).encode()).hexdigest()[:16]


def wanted(found):
    """The desired pods, each with its template, claims and DNS names."""
    for thing in found.values():
        spec, name = thing.get("spec", {}), thing["metadata"]["name"]
        if thing["kind"] == "StatefulSet":
            for ordinal in range(spec["replicas"]):
                pod = f"{name}-{spec['ordinals']['start'] + ordinal}"
                claims = {it["metadata"]["name"]: f"{it['metadata']['name']}-{pod}" for it in spec["volumeClaimTemplates"]}
                service = "seriatim" if name == "seriatim-node" else spec["serviceName"]
                yield pod, spec["template"], claims, [f"{pod}.{spec['serviceName']}", service]
        elif thing["kind"] == "Deployment":
            scaler = found.get(f"HorizontalPodAutoscaler/{name}", {}).get("spec", {})
            for number in range(spec.get("replicas", scaler.get("minReplicas", 1))):
                yield f"{name}-{number}", spec["template"], {}, [name] if f"Service/{name}" in found else []
        elif thing["kind"] == "Pod":
            yield name, {"spec": spec}, {}, []


class Control:
    """Does what the controllers of a cluster do."""

    def __init__(self):
        self.jobs = {}
        self.specs = {}

    def turn(self):
        with objects() as found:
            there = containers()
            in_use = {claim for _, _, claims in there.values() for claim in claims}
            for name, claim in list(found.items()):
                if claim["metadata"].get("deleted") and claim["metadata"]["name"] not in in_use:
                    shutil.rmtree(FOLDER / "disks" / claim["metadata"]["name"], ignore_errors=True)
                    del found[name]
            desired = {pod: rest for pod, *rest in wanted(found)}
            for pod, (template, claims, _) in desired.items():
                for claim in claims.values():
                    # labelled as the StatefulSet selects
                    metadata = {"name": claim, "labels": template["metadata"]["labels"]}
                    found.setdefault(f"PersistentVolumeClaim/{claim}", {"kind": "PersistentVolumeClaim", "metadata": metadata})
            terminating = {it["metadata"]["name"] for it in found.values() if it["metadata"].get("deleted")}
        evicted = {it["metadata"]["name"] for it in found.values() if it["kind"] == "Eviction"}
        superfluous = {pod for pod in there if not pod.startswith("job-") and (pod not in desired or pod in evicted)}
        if superfluous:
            with ThreadPoolExecutor() as at_once:
                list(at_once.map(lambda pod: end_pod(pod, self.specs[pod]), superfluous))
            with objects() as found:
                for pod in evicted:
                    del found[f"Eviction/{pod}"]
            return
        kubelet, outdated = Kubelet(found), []
        for pod, (template, claims, names) in desired.items():
            spec, version = template["spec"], version_of(template)
            self.specs[pod] = spec
            state, made_from, _ = there.get(pod, ("", version, []))
            if made_from != version:
                outdated.append(pod)
            elif state == "exited":
                docker("start", f"{RUN}-{pod}")
            elif not state and terminating.isdisjoint(claims.values()):
                kubelet.run(spec, spec["containers"][0], pod, version, names, claims)
        # one at a time, the last first, and only where all others of its kind are ready
        for pod in sorted(outdated, reverse=True)[:1]:
            kind = pod.rsplit("-", 1)[0]
            others = [it for it in desired if it != pod and it.startswith(kind) and it.startswith("seriatim-node")]
            if all(is_ready(other, self.specs[other]) for other in others):
                end_pod(pod, self.specs[pod])
        for name, thing in found.items():
            if thing["kind"] == "Job" and self.jobs.get(name) != thing["metadata"]["uid"]:
                self.jobs[name] = thing["metadata"]["uid"]
                threading.Thread(target=self.work, args=(thing,), daemon=True).start()

    def work(self, job):
        spec = job["spec"]["template"]["spec"]
        if spec["restartPolicy"] == "Never":
            Kubelet(read()).run(spec, spec["containers"][0], f"job-{job['metadata']['name']}")
            return
        for container in spec.get("initContainers", []) + spec["containers"]:
            for _ in range(job["spec"]["backoffLimit"]):
                if read().get(key(job), {}).get("metadata") != job["metadata"]:
                    return
                done = Kubelet(read()).run(spec, container, f"job-{container['name']}-{job['metadata']['uid']}", wait=True)
                if done.returncode == 0:
                    break
                time.sleep(1)
            else:
                with open(FOLDER / "faults", "a") as faults:
                    faults.write(f"{key(job)}, {container['name']}: {done.stdout}{done.stderr}\n")
                return
        (FOLDER / f"complete-{job['metadata']['uid']}").touch()

    def run(self):
        docker("network", "create", "--subnet", f"{SUBNET}.0/24", RUN)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        try:
            while True:
                try:
                    self.turn()
                except SystemExit as fault:
                    # a pod may need what is applied a moment later
                    if not fault.code:
                        raise
                    (FOLDER / "last-fault").write_text(str(fault.code))
                time.sleep(0.5)
        finally:
            end_forwards()
            if (FOLDER / "keep-logs").exists():
                for pod in containers():
                    logs = docker("logs", "--tail", "8", f"{RUN}-{pod}", check=False)
                    print(f"== {pod}\n{logs.stdout}{logs.stderr}", file=sys.stderr)
            for container in docker("ps", "--all", "--quiet", "--filter", f"name={RUN}-").stdout.split():
                docker("rm", "--force", "--volumes", container, check=False)
            docker("network", "rm", RUN, check=False)


def put(manifests):
    with objects() as found:
        for thing in filter(None, manifests):
            name, old = key(thing), found.get(key(thing))
            # a new object takes over what an orphaning deletion left
            refused = immutable.refusals(old, thing) if old and "orphaned" not in old["metadata"] else []
            if refused and thing["kind"] != "PersistentVolumeClaim":
                fail("; ".join(refused))
            if thing["kind"] == "Job":
                thing["metadata"]["uid"] = old["metadata"]["uid"] if old else str(time.time_ns())
            if thing["kind"] == "PersistentVolumeClaim" and old:
                thing = old
            found[name] = thing
            print(f"{name} {'configured' if old else 'created'}")


def secret(arguments):
    name, files = arguments[0], {}
    for given in arguments[1:]:
        if given.startswith("--from-file="):
            path = pathlib.Path(given.removeprefix("--from-file="))
            files |= {file.name: file.read_bytes() for file in (path.iterdir() if path.is_dir() else [path])}
        if given.startswith("--from-env-file="):
            lines = pathlib.Path(given.removeprefix("--from-env-file=")).read_text().splitlines()
            files |= {variable: value.encode() for variable, _, value in (line.partition("=") for line in lines)}
        for option, file in {"--cert=": "tls.crt", "--key=": "tls.key"}.items():
            if given.startswith(option):
                files[file] = pathlib.Path(given.removeprefix(option)).read_bytes()
    data = {file: base64.b64encode(text).decode() for file, text in files.items()}
    made = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
    if "--dry-run=client" in arguments:
        print(yaml.safe_dump(made))
    elif key(made) in read():
        fail(f"secrets {name!r} already exists")
    else:
        put([made])


KINDS = {
    "pod": "Pod",
    "pvc": "PersistentVolumeClaim",
    "job": "Job",
    "deployment": "Deployment",
    "statefulset": "StatefulSet",
    "hpa": "HorizontalPodAutoscaler",
    "pdb": "PodDisruptionBudget",
    "service": "Service",
    "ingress": "Ingress",
    "networkpolicy": "NetworkPolicy",
    "podmonitor": "PodMonitor",
    "servicemonitor": "ServiceMonitor",
    "prometheusrule": "PrometheusRule",
}


def selected(arguments, candidates):
    """Names that are given, or that carry the label of `--selector`."""
    if "--selector" not in arguments:
        return [it for it in arguments if not it.startswith("--")]
    label, value = arguments[arguments.index("--selector") + 1].split("=")
    return [name for name, labels in candidates.items() if labels.get(label) == value]


def delete(kind, arguments):
    if kind == "Pod" and "Pod/" + arguments[0] not in read():
        # its StatefulSet makes it again
        eviction = {"kind": "Eviction", "metadata": {"name": arguments[0]}}
        with objects() as found:
            found[key(eviction)] = eviction
        return await_that(f"deleting {arguments[0]}", lambda: key(eviction) not in read())
    with objects() as found:
        candidates = {it["metadata"]["name"]: labels_of(it) for it in found.values() if it["kind"] == kind}
        names = selected(arguments, candidates)
        for name in names:
            if name not in candidates and "--ignore-not-found" not in arguments:
                fail(f"{kind} {name!r} not found")
            if kind == "PersistentVolumeClaim":
                found[f"{kind}/{name}"]["metadata"]["deleted"] = True
            elif "--cascade=orphan" in arguments:
                found[f"{kind}/{name}"]["metadata"]["orphaned"] = True
            else:
                found.pop(f"{kind}/{name}", None)
                if kind == "Job":
                    docker("rm", "--force", f"{RUN}-job-{name}", check=False)
    if "--wait=false" not in arguments and "--cascade=orphan" not in arguments:
        gone = lambda: all(f"{kind}/{name}" not in read() and name not in containers() for name in names)
        await_that(f"deleting {' '.join(names)}", gone)


def claims(arguments):
    """The names of disks, as `--output name` prints them."""
    candidates = {it["metadata"]["name"]: labels_of(it) for it in read().values() if it["kind"] == "PersistentVolumeClaim"}
    for name in selected(arguments, candidates):
        print(f"persistentvolumeclaim/{name}")


def resize(claim, change):
    with objects() as found:
        found[f"PersistentVolumeClaim/{claim}"].setdefault("spec", {}).update(json.loads(change)["spec"])


def address_of(pod, check=True):
    form = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    return docker("inspect", "--format", form, f"{RUN}-{pod}", check=check).stdout.strip()


async def forward(pod, ports):
    local, remote, address = int(ports.split(":")[0]), int(ports.split(":")[-1]), address_of(pod)

    async def pipe(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            from_pod, to_pod = await asyncio.open_connection(address, remote)
            await asyncio.gather(pipe(reader, to_pod), pipe(from_pod, writer))

    await asyncio.start_server(serve, "127.0.0.1", local)
    FORWARDS.mkdir(exist_ok=True)
    file = FORWARDS / f"{pod}.{os.getpid()}"
    file.touch()
    while file.exists():
        await asyncio.sleep(0.2)


def container_of(target):
    """The container of a pod, of `job/NAME`, or of the first pod of `deployment/NAME`."""
    kind, _, name = target.rpartition("/")
    return {"": name, "pod": name, "job": f"job-{name}", "deployment": f"{name}-0"}[kind]


def helm(arguments):
    """Replaces the objects of the previous revision. With `--wait`, it also waits for the Jobs, which helm does not."""
    if arguments[:2] != ["upgrade", "--install"]:
        fail(f"the stand-in does not know: helm {' '.join(arguments)}")
    command = [os.environ["STAND_IN_HELM"], "template", "--kube-version=1.30.0", *arguments[2:]]
    manifests = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    # `helm template` always renders the first revision
    manifests = manifests.replace("name: seriatim-admission-1\n", f"name: seriatim-admission-{time.time_ns()}\n")
    release = {key(it): it for it in yaml.load_all(manifests, yaml.CSafeLoader) if it}
    put(release.values())
    for name, thing in read().items():
        is_kept = thing["metadata"].get("annotations", {}).get("helm.sh/resource-policy") == "keep"
        if "helm.sh/chart" in labels_of(thing) and name not in release and not is_kept:
            delete(thing["kind"], [thing["metadata"]["name"], "--wait=false"])
    if "--wait" in arguments:
        for pod, template, *_ in wanted(release):
            await_that(f"{pod} ready", lambda: is_current(pod, template))
        for job in (it for it in release.values() if it["kind"] == "Job"):
            await_that(f"{key(job)} complete", (FOLDER / f"complete-{job['metadata']['uid']}").exists)


def kubectl(arguments):
    if arguments[0] == "-n":
        arguments = arguments[2:]
    match arguments:
        case ["create", "namespace", _]:
            pass
        case ["delete", "namespace", _]:
            with objects() as found:
                found.clear()
                docker("rm", "--force", *(f"{RUN}-{pod}" for pod in containers()))
            end_forwards()
            shutil.rmtree(FOLDER / "disks")
        case ["create", "secret", "generic" | "tls", *rest]:
            secret(rest)
        case ["apply", "-k", folder]:
            built = subprocess.run([*os.environ["STAND_IN_KUSTOMIZE"].split(), folder], stdout=subprocess.PIPE, text=True, check=True)
            put(yaml.safe_load_all(built.stdout))
        case ["apply", "-f", "-"]:
            put(yaml.safe_load_all(sys.stdin))
        case ["apply", "-f", file]:
            put(yaml.safe_load_all(open(file)))
        case ["delete", kinds, *rest]:
            for kind in kinds.split(","):
                delete(KINDS[kind], rest)
        case ["get", "pvc", *rest, "--output", "name"]:
            claims(rest)
        case ["get", "configmap", name, "--output", path]:
            field = re.fullmatch(r"jsonpath=\{\.data\.(.*)\}", path)[1].replace("\\.", ".")
            print(read()[f"ConfigMap/{name}"]["data"][field])
        case ["patch", "statefulset", name, "--patch", change]:
            (container,) = json.loads(change)["spec"]["template"]["spec"]["containers"]
            with objects() as found:
                found[f"StatefulSet/{name}"]["spec"]["template"]["spec"]["containers"][0].update(container)
        case ["patch", claim, "--patch", change]:
            resize(claim.removeprefix("persistentvolumeclaim/"), change)
        case ["scale", kind, name, replicas]:
            with objects() as found:
                found[f"{KINDS[kind]}/{name}"]["spec"]["replicas"] = int(replicas.removeprefix("--replicas="))
        case ["rollout", "status", "statefulset", name, _]:
            pods = {pod: template for pod, template, *_ in wanted(read()) if pod.startswith(name)}
            await_that(f"{name} rolled out", lambda: all(is_current(*it) for it in pods.items()))
        case ["wait", "pod", name, "--for=condition=Ready", _]:
            await_that(f"{name} ready", lambda: is_ready(name, read()[f"Pod/{name}"]["spec"]))
        case ["wait", "pod", "--selector", label, "--for=condition=Ready", _]:
            templates = {pod: template for pod, template, *_ in wanted(read()) if "metadata" in template}
            pods = selected(["--selector", label], {pod: labels_of(template) for pod, template in templates.items()})
            await_that(f"{pods} ready", lambda: all(is_ready(pod, templates[pod]["spec"]) for pod in pods))
        case ["wait", "pod", "--selector", _, "--for=delete", _]:
            # the block of the page selects nodes, and has scaled them to none
            await_that("nodes gone", lambda: not docker("ps", "--quiet", "--filter", f"name={RUN}-seriatim-node").stdout)
        case ["logs", *options, target]:
            if containers().get(container_of(target), ("created",))[0] == "created":
                fail(f"{target} is waiting to start")
            os.dup2(1, 2)
            os.execvp("docker", ["docker", "logs", *options, f"{RUN}-{container_of(target)}"])
        case ["wait", "job", name, "--for=condition=Complete", _]:
            if docker("wait", f"{RUN}-job-{name}").stdout.strip() != "0":
                fail(f"the Job {name} failed")
        case ["exec", "-i", pod, "--", *command]:
            os.execvp("docker", ["docker", "exec", "-i", f"{RUN}-{pod}", *command])
        case ["exec", target, "--", *command]:
            os.execvp("docker", ["docker", "exec", f"{RUN}-{container_of(target)}", *command])
        case ["port-forward", pod, ports]:
            asyncio.run(forward(container_of(pod), ports))
        case _:
            fail(f"the stand-in does not know: kubectl {' '.join(arguments)}")


match sys.argv[1:]:
    case ["control"]:
        Control().run()
    case ["kubectl", *given]:
        kubectl(given)
    case ["helm", *given]:
        helm(given)
    case ["gateway"]:
        await_that("the network", lambda: docker("network", "inspect", RUN, check=False).returncode == 0)
        print(f"{SUBNET}.1")
    case ["address", pod]:
        print(address_of(pod))
    case ["lose-disk", pod]:
        disk = FOLDER / "disks" / f"data-{pod}"
        # the lock keeps the controller from seeing the killed pod, and restarting it, before the disk is empty
        with objects():
            docker("kill", f"{RUN}-{pod}")
            for part in disk.iterdir():
                shutil.rmtree(part) if part.is_dir() else part.unlink()
