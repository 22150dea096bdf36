"""Checks what schemas cannot: that the objects of one build fit each other, the program and the guide.

check.py BUILD: BUILD is the output of `kubectl kustomize`. Its name lists its components, separated by `+`.
"""

import ipaddress
import json
import pathlib
import re
import sys

import yaml

# A node's shutdown: answers 2 s, leadership transfer 5 s, open calls 5 s, disks 30 s.
DRAIN_SECONDS = 42
TRANSFER_SECONDS = 5
DEPLOY = pathlib.Path(__file__).resolve().parent.parent
GUIDE = "".join((DEPLOY / "kubernetes" / page).read_text() for page in ("README.md", "kustomize.md"))
PRODUCTION = "deploy/kubernetes/overlays/production"
# A removed ledger keeps its disks and its settings.
KEPT = {"PersistentVolumeClaim", "ConfigMap", "ServiceAccount", "PriorityClass"}
# Processors and memory for the system, the kubelet and the cluster's own pods. A managed cluster reserves about 1.9 of
# 8 GiB.
SYSTEM = (0.5, 2.5 * 2**30)
UNITS = {"": 1, "m": 1e-3, "Mi": 2**20, "Gi": 2**30}
# Which component calls which, at which port.
CONNECTIONS = [
    ("node", "node", 7400),
    ("node", "node", 7480),
    ("node", "validator", 7400),
    ("validator", "node", 7400),
    ("prover", "node", 7400),
    ("desk", "node", 7400),
    ("backups", "node", 7400),
    ("backups", "prover", 7480),
    ("admission", "node", 7400),
    ("admission", "node", 7480),
    ("workload", "node", 7400),
]
SHORT_NAMES = {"hpa": "horizontalpodautoscaler", "pdb": "poddisruptionbudget", "pvc": "persistentvolumeclaim"}

faults = []


def require(holds, words):
    if not holds:
        faults.append(words)


def matches(selector, labels):
    wanted = selector.get("matchLabels", {})
    within = all(labels.get(e["key"]) in e["values"] for e in selector.get("matchExpressions", []))
    return within and all(labels.get(key) == value for key, value in wanted.items())


def references(pod):
    """Names of the ConfigMaps and Secrets that a pod needs, and the keys it takes of them."""
    for container in pod.get("initContainers", []) + pod["containers"]:
        for source in container.get("envFrom", []):
            kind, reference = ("Secret", "secretRef") if "secretRef" in source else ("ConfigMap", "configMapRef")
            yield kind, source[reference]["name"], None
        for variable in container.get("env", []):
            taken = variable.get("valueFrom", {}).get("configMapKeyRef")
            if taken:
                yield "ConfigMap", taken["name"], taken["key"]
    for volume in pod.get("volumes", []):
        if "configMap" in volume:
            yield "ConfigMap", volume["configMap"]["name"], None
        if "secret" in volume:
            yield "Secret", volume["secret"]["secretName"], None


def commands(words):
    """The guide's shell blocks that contain these words."""
    found = [block for block in re.findall(r"^```sh\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL) if words in block]
    require(found, f"the guide has no command with: {words}")
    return found


def check_removal(objects):
    """Removing a ledger leaves its disks."""
    kinds = {it["kind"] for it in objects}
    require("Namespace" not in kinds, "`kubectl delete -k` deletes the namespace, and every disk with it")
    made, used = (GUIDE.find(f"kubectl apply {it}") for it in (f"-f {PRODUCTION}/namespace.yaml", f"-k {PRODUCTION}"))
    require(0 < made < used, "the guide needs the namespace before it makes it")
    label = "app.kubernetes.io/name=seriatim"
    lists = re.findall(rf"delete (\S+,\S+) --selector {label}$", commands(f"--selector {label}")[0], re.MULTILINE)
    removed = {SHORT_NAMES.get(name, name) for names in lists for name in names.split(",")}
    removed |= set(re.findall(r"also delete the kind `(\w+)`", GUIDE))
    left = {kind for kind in kinds if kind.lower() not in removed}
    require(left == KEPT, f"the guide's removal leaves {sorted(left)}")
    key, value = label.split("=")
    for thing in objects:
        selected = thing["kind"] in KEPT or thing["metadata"]["labels"].get(key) == value
        require(selected, f"{thing['kind']} {thing['metadata']['name']} is not removed: it has no label {label}")


def check_addresses(settings, validator):
    """Processes listen on the pod's address family, and validators advertise an IPv6 address in brackets."""
    listening = {settings.get(f"SERIATIM_{it}", "0.0.0.0:").rpartition(":")[0] for it in ("LISTEN", "HTTP_LISTEN")}
    told = {variable["name"]: variable.get("value") for variable in validator["env"]}["SERIATIM_ADVERTISE"]
    fits = {"0.0.0.0": "$(POD_IP):7400", "[::]": "[$(POD_IP)]:7400"}
    require(len(listening) == 1 and fits.get(*listening) == told, f"validators are at {told}, and listen on {listening}")


def check_desk(template, settings, monitors):
    """The desk listens where it is called, accepts the modes of its secrets, and is scraped."""
    pod = template["spec"]
    container = pod["containers"][0]
    listening = {variable["name"]: variable.get("value") for variable in container["env"]}["SERIATIM_HTTP_LISTEN"]
    host = settings.get("SERIATIM_HTTP_LISTEN", "0.0.0.0:").rpartition(":")[0]
    require(listening == f"{host}:{container['ports'][0]['containerPort']}", f"the desk listens on {listening}")
    modes = [it["secret"].get("defaultMode", 0o644) for it in pod["volumes"] if "secret" in it]
    require(not any(mode & 0o007 for mode in modes), "others have access to a secret of the desk")
    scraped = any(matches(it["spec"]["selector"], template["metadata"]["labels"]) for it in monitors)
    require(scraped or not monitors, "the desk is not scraped")


def check_changes(overlay, jobs):
    """The guide applies a change only while all nodes are ready, and makes room for the Jobs, which cannot change."""
    commands("wait pod --selector app.kubernetes.io/component=node --for=condition=Ready --timeout=10m && deploy")
    block = commands(f"apply -k deploy/kubernetes/overlays/{overlay}")[0]
    chained = re.search(r"deploy\(\) \{\n.* delete job (.*) --ignore-not-found &&\n.* apply -k", block)
    require(chained, f"the guide applies a changed {overlay} without deleting its Jobs")
    require(not chained or set(chained[1].split()) == jobs, f"{overlay} has the Jobs {jobs}, and the guide deletes others")


def meets(peer, pod, namespace):
    """Whether a policy's `from` or `to` means a pod. `namespace` is None for the policy's own, or the labels of another."""
    if "ipBlock" in peer:
        return "address" in pod and pod["address"] in ipaddress.ip_network(peer["ipBlock"]["cidr"])
    if "namespaceSelector" not in peer:
        return namespace is None and matches(peer["podSelector"], pod)
    return namespace is not None and matches(peer["namespaceSelector"], namespace) and matches(peer.get("podSelector", {}), pod)


def allowed(policies, direction, pod, peer, namespace, port):
    """Whether the policies that choose a pod allow it a connection in one direction (`ingress` or `egress`)."""
    side = {"ingress": "from", "egress": "to"}[direction]
    chosen = [it["spec"] for it in policies if matches(it["spec"]["podSelector"], pod)]
    chosen = [it for it in chosen if direction.capitalize() in it["policyTypes"]]
    rules = [rule for it in chosen for rule in it.get(direction, [])]
    rules = [rule for rule in rules if not rule.get("ports") or port in {it["port"] for it in rule["ports"]}]
    return not chosen or any(side not in rule or any(meets(it, peer, namespace) for it in rule[side]) for rule in rules)


def check_connections(policies, templates):
    """The policies allow the connections between processes, and those of clients labelled as in the guide."""
    labels = {it["metadata"]["labels"]["app.kubernetes.io/component"]: it["metadata"]["labels"] for it in templates}
    for caller, called, port in CONNECTIONS:
        if caller in labels:
            out = allowed(policies, "egress", labels[caller], labels[called], None, port)
            within = allowed(policies, "ingress", labels[called], labels[caller], None, port)
            require(out and within, f"the policies keep {caller} from port {port} of {called}")
    told = commands("kubectl label namespace clients")[0]
    namespace = dict([re.search(r"label namespace clients (\S+)=(\S+)", told).groups()])
    client = json.loads(re.search(r"--patch '(.*)'", told)[1])["spec"]["template"]["metadata"]["labels"]
    for called, port in [("node", 7400), ("node", 7480), ("desk", 7800)]:
        if called not in labels:
            continue
        admitted = all(allowed(policies, "ingress", labels[called], client, it, port) for it in (namespace, None))
        out = allowed(policies, "egress", client, labels[called], None, port)
        require(admitted and out, f"the policies keep clients from port {port} of {called}")
        strangers = [(client, {}), ({}, namespace), ({}, None)]
        if called == "desk":
            strangers += [(it, None) for it in labels.values()]
        kept_out = not any(allowed(policies, "ingress", labels[called], *it, port) for it in strangers)
        require(kept_out, f"pods that are no clients reach port {port} of {called}")


def reaches_storage(policies, labels, port):
    """Whether a pod may connect to an address outside the Kubernetes cluster."""
    return allowed(policies, "egress", labels, {"address": ipaddress.ip_address("198.51.100.1")}, {}, port)


def check_backups(deployment, policies, pods, monitors):
    """One process writes encrypted backups. It alone reaches object storage, and Prometheus scrapes it without TLS."""
    spec, labels = deployment["spec"], deployment["spec"]["template"]["metadata"]["labels"]
    container = spec["template"]["spec"]["containers"][0]
    require(spec["replicas"] == 1 and spec["strategy"] == {"type": "Recreate"}, "a repository may get two writers")
    variables = {it["name"] for it in container["env"]}
    require({"SERIATIM_BACKUP_KEY_FILE", "SERIATIM_BACKUP_STATE_DIR"} <= variables, "backups have no key or no state")
    reaching = {name for name, it in pods.items() if reaches_storage(policies, it["metadata"]["labels"], 443)}
    require(reaching == {"seriatim-backups"}, f"the pods that reach object storage are {reaching}")
    require(not reaches_storage(policies, labels, 80), "backups reach other ports than that of their storage")
    accounts = [it["spec"]["serviceAccountName"] for it in pods.values()]
    require(accounts.count(spec["template"]["spec"]["serviceAccountName"]) == 1, "other pods share the identity of backups")
    require(allowed(policies, "ingress", labels, {}, in_namespace("observability"), 7480), "Prometheus does not reach backups")
    endpoints = [it for one in monitors if matches(one["spec"]["selector"], labels) for it in one["spec"]["podMetricsEndpoints"]]
    require(len(endpoints) == 1, f"backups are scraped {len(endpoints)} times")
    probes = [container[it]["httpGet"] for it in ("startupProbe", "livenessProbe", "readinessProbe")]
    require(not any("scheme" in it for it in endpoints + probes), "the backup process does not serve TLS")


def quantity(text):
    number, unit = re.fullmatch(r"([\d.]+)(\D*)", str(text)).groups()
    return float(number) * UNITS[unit]


def requests(pod, resource):
    """What a pod asks for. Its init containers run before the others."""
    of = lambda container: quantity(container["resources"]["requests"][resource])
    return max(sum(map(of, pod["containers"])), *map(of, pod.get("initContainers", [])), 0)


def check_room(workloads, scaler):
    """All pods find a place on the machines that the guide asks for, also while validators are replaced."""
    stated = re.search(r"\*\*Five machines\*\*, one for each node, with (\d+) CPUs and (\d+) GiB each", GUIDE)
    require(stated, "the guide does not say how large the five machines are")
    if not stated:
        return
    machines = [[int(stated[1]) - SYSTEM[0], int(stated[2]) * 2**30 - SYSTEM[1]] for _ in range(5)]
    pods = []
    for workload in workloads:
        spec, name = workload["spec"], workload["metadata"]["name"]
        scaled = name == scaler["scaleTargetRef"]["name"]
        count = scaler["minReplicas"] + spec["strategy"]["rollingUpdate"]["maxSurge"] if scaled else spec.get("replicas", 1)
        pod = spec["template"]["spec"]
        pods += [(name != "seriatim-node", name, requests(pod, "cpu"), requests(pod, "memory"))] * count
    # nodes first, one on each machine: they have the higher priority
    for number, (shares, name, processors, memory) in enumerate(sorted(pods)):
        candidates = machines if shares else machines[number : number + 1]
        place = next((it for it in candidates if it[0] >= processors and it[1] >= memory), None)
        require(place, f"no machine of the guide has room for {name}")
        if place:
            place[0] -= processors
            place[1] -= memory


def in_namespace(name):
    return {"kubernetes.io/metadata.name": name}


def routes(objects):
    """Each route from outside: its host name, Service and port, and the peer and namespace that nodes see."""
    for thing in objects:
        spec = thing.get("spec", {})
        if thing["kind"] == "Ingress":
            passthrough = thing["metadata"]["annotations"].get("nginx.ingress.kubernetes.io/ssl-passthrough")
            require(passthrough == "true", "the Ingress ends TLS, which the SDK refuses")
            for rule in spec["rules"]:
                backend = rule["http"]["paths"][0]["backend"]["service"]
                yield rule["host"], backend["name"], backend["port"]["number"], {}, in_namespace("ingress-nginx")
        elif thing["kind"] == "TLSRoute":
            backend = spec["rules"][0]["backendRefs"][0]
            yield spec["hostnames"][0], backend["name"], backend["port"], {}, in_namespace(spec["parentRefs"][0]["namespace"])
        elif spec.get("type") == "LoadBalancer":
            require(spec.get("externalTrafficPolicy") == "Local", "the network policy does not see the clients' addresses")
            client = {"address": ipaddress.ip_network(spec["loadBalancerSourceRanges"][0])[1]}
            for port in spec["ports"]:
                yield "ledger.example.com", thing["metadata"]["name"], port["port"], client, {}


def check_routes(named, policies, node):
    """Every route passes the policies and ends at a node whose certificate has the route's host name."""
    ports = {it["name"]: it["containerPort"] for it in node["spec"]["containers"][0]["ports"]}
    requested = [it["csi"]["volumeAttributes"] for it in node["spec"]["volumes"] if "csi" in it]
    certificates = [it["csi.cert-manager.io/dns-names"].split(",") for it in requested]
    certificates = certificates or [re.findall(r"--name ([\w.-]+)", commands("issue node/")[0])]
    for host, service, port, peer, namespace in routes(named.values()):
        targets = {it["port"]: ports[it["targetPort"]] for it in named["Service", service]["spec"]["ports"]}
        reached = allowed(policies, "ingress", node["metadata"]["labels"], peer, namespace, targets.get(port))
        require(reached, f"{host} does not reach a node through {service}:{port}")
        require(all(host in names for names in certificates), f"the nodes' certificates lack {host}")


def check_components(components, named, policies, pods):
    """Each component has the effect that the guide promises."""
    text = json.dumps(list(named.values()))
    if "ipv6" in components:
        require("[::]:7400" in text, "nothing listens on IPv6")
    if "external-cluster-label" in components:
        require('"targetLabel": "cluster"' not in text, "the monitors set the external label `cluster`")
    if "flux" in components:
        require("ttlSecondsAfterFinished" not in text, "Flux recreates the finished Job at each interval")
    if "dev" in components:
        require("monitoring.coreos.com" not in text, "a new cluster has no Prometheus operator")
    if "openshift" in components:
        require("65532" not in text, "OpenShift refuses a fixed user or group")
    for name, pod in pods.items():
        if "pull-secret" in components:
            require(pod["spec"].get("imagePullSecrets") == [{"name": "registry"}], f"{name} has no pull secret")
        namespace, port = ("openshift-dns", 5353) if "openshift" in components else ("kube-system", 53)
        require(allowed(policies, "egress", pod["metadata"]["labels"], {}, in_namespace(namespace), port), f"{name} has no DNS")


def main(path):
    objects = [it for it in yaml.load_all(open(path), yaml.CSafeLoader) if it]
    components = pathlib.Path(path).stem.replace("openshift-cert-manager", "openshift").split("+")
    named = {(it["kind"], it["metadata"]["name"]): it for it in objects}
    require(len(named) == len(objects), "two objects of one kind share a name")
    of_kind = lambda kind: [it for it in objects if it["kind"] == kind]
    workloads = [it for it in objects if it["kind"] in ("StatefulSet", "Deployment", "Job")]
    workloads += [it | {"spec": it["spec"]["jobTemplate"]["spec"]} for it in of_kind("CronJob")]
    pods = {it["metadata"]["name"]: it["spec"]["template"] for it in workloads}
    namespaces = {it["metadata"].get("namespace") for it in objects if it["kind"] not in ("Namespace", "PriorityClass")}
    require(len(namespaces) == 1 and None not in namespaces, f"more than one namespace: {namespaces}")
    secrets_here = bool(of_kind("Secret"))
    jobs = {it["metadata"]["name"] for it in of_kind("Job")}
    if not secrets_here:
        check_changes("production", jobs)
        # Only a development cluster may be deleted with its disks.
        check_removal(objects)
        check_room(workloads, named["HorizontalPodAutoscaler", "seriatim-validator"]["spec"])

    for job in of_kind("Job"):
        annotations = job["metadata"].get("annotations", {})
        hook = {"argocd.argoproj.io/hook", "argocd.argoproj.io/hook-delete-policy"} <= annotations.keys()
        require(hook or "ttlSecondsAfterFinished" not in job["spec"], f"Argo CD makes {job['metadata']['name']} again for ever")
    require(jobs == {"seriatim-admission"}, f"`apply` can neither change nor repeat the Jobs {jobs}")

    for workload in workloads:
        name, template = workload["metadata"]["name"], workload["spec"]["template"]
        pod, labels = template["spec"], template["metadata"]["labels"]
        require("selector" not in workload["spec"] or matches(workload["spec"]["selector"], labels), f"{name}: selector")
        for kind, needed, key in references(pod):
            found = named.get((kind, needed))
            if kind == "Secret" and (not secrets_here or needed == "desk-token"):
                continue  # made outside of git
            require(found, f"{name} needs {kind} {needed}, which is not there")
            require(not found or key is None or key in found["data"], f"{name} takes {key} of {needed}, which has none")
        mounted = {volume["name"] for volume in pod.get("volumes", [])}
        mounted |= {claim["metadata"]["name"] for claim in workload["spec"].get("volumeClaimTemplates", [])}
        for container in pod.get("initContainers", []) + pod["containers"]:
            defined = set()
            for variable in container.get("env", []):
                used = set(re.findall(r"\$\((\w+)\)", variable.get("value", "")))
                require(used <= defined, f"{name}: {variable['name']} uses {used - defined}, which comes after it")
                defined.add(variable["name"])
            security = container["securityContext"]
            require(security["readOnlyRootFilesystem"], f"{name}: a root that can be written to")
            require(security["capabilities"]["drop"] == ["ALL"], f"{name}: capabilities")
            require(not security["allowPrivilegeEscalation"], f"{name}: privileges")
            require({m["name"] for m in container.get("volumeMounts", [])} <= mounted, f"{name}: a mount of no volume")
        require(pod["securityContext"]["runAsNonRoot"], f"{name}: root")
        holds_files = any("secret" in v or "persistentVolumeClaim" in v for v in pod.get("volumes", []))
        has_group = "fsGroup" in pod["securityContext"] or "openshift" in components
        require(not holds_files or has_group, f"{name}: files without fsGroup")

    nodes = named["StatefulSet", "seriatim-node"]
    spec, pod = nodes["spec"], nodes["spec"]["template"]["spec"]
    node = pod["containers"][0]
    service = named["Service", spec["serviceName"]]["spec"]
    require(service["clusterIP"] == "None" and service["publishNotReadyAddresses"], "nodes find one another before they are ready")
    require(spec["podManagementPolicy"] == "Parallel", "nodes start together")
    paths = {kind: node[kind]["httpGet"]["path"] for kind in ("startupProbe", "livenessProbe", "readinessProbe")}
    require(paths["livenessProbe"] == "/health/live", "live must not depend on a quorum")
    require(paths["readinessProbe"] == "/health/ready" and paths["startupProbe"] == "/health/startup", "probes")
    pause = node["lifecycle"]["preStop"]["sleep"]["seconds"]
    require(pause > TRANSFER_SECONDS, "preStop is shorter than a leadership transfer")
    require(pod["terminationGracePeriodSeconds"] >= pause + DRAIN_SECONDS, "a node is killed while it drains")

    # Numbers, first members and pods describe the same nodes.
    first = spec["ordinals"]["start"]
    names = [f"{nodes['metadata']['name']}-{first + index}" for index in range(spec["replicas"])]
    settings = {}
    for source in node["envFrom"]:
        settings.update(named["ConfigMap", source["configMapRef"]["name"]]["data"])
    numbers = named["ConfigMap", "numbers"]["data"]
    address = lambda name: f"{name}.{spec['serviceName']}:7400"
    for name, template in pods.items():
        for kind, needed, key in references(template["spec"]):
            told = key != "NODES" or named[kind, needed]["data"][key] == ",".join(map(address, names))
            require(told, f"{name}: NODES are not the pods")
    numbered = {name: re.fullmatch(r"id = (\d+)", numbers.get(f"{name}.toml", "").strip()) for name in names}
    require(all(numbered.values()), "a pod without a number")
    members = dict(pair.split("=") for pair in settings["SERIATIM_MEMBERS"].split(","))
    own = {found[1]: address(name) for name, found in numbered.items() if found}
    require(members.items() <= own.items(), "SERIATIM_MEMBERS are not pods with their numbers")
    require(len(set(members.values())) == len(members), "two members at one address")
    require(settings["SERIATIM_INITIALIZE"] in ("true", "false"), "whether to form a cluster")

    validator = pods["seriatim-validator"]["spec"]["containers"][0]
    shared = named["ConfigMap", validator["envFrom"][0]["configMapRef"]["name"]]["data"]
    check_addresses(shared, validator)

    # Either all connections are secured, or none.
    serving = [("StatefulSet", "seriatim-node"), ("Deployment", "seriatim-validator"), ("Deployment", "seriatim-prover")]
    serving += named.keys() & {("StatefulSet", "seriatim-desk")}
    secured = set()
    for found in [named[it]["spec"]["template"]["spec"] for it in serving]:
        container = found["containers"][0]
        variables = {it["name"] for it in container["env"]}
        secured.add(variables >= {f"SERIATIM_TLS_{it}" for it in ("CA", "CERTIFICATE", "KEY")})
        probes = ("startupProbe", "livenessProbe", "readinessProbe")
        secured.update(container[it]["httpGet"].get("scheme") == "HTTPS" for it in probes)
    monitors = of_kind("PodMonitor") + of_kind("ServiceMonitor")
    endpoints = [it for one in monitors for it in one["spec"].get("endpoints") or one["spec"]["podMetricsEndpoints"]]
    plain = named.get(("PodMonitor", "seriatim-backups"), {}).get("spec", {}).get("podMetricsEndpoints", [])
    with_tls = [it for it in endpoints if not any(it is other for other in plain)]
    secured.update(it.get("scheme") == "https" and "ca" in it["tlsConfig"] for it in with_tls)
    # Istio goes by a port's name unless it has an application protocol.
    ports = [port for it in of_kind("Service") for port in it["spec"]["ports"]]
    secured.update(it.get("appProtocol", it["name"]).startswith(("https", "tls")) for it in ports)
    served = {it["name"] for it in named["Service", "seriatim"]["spec"]["ports"] + service["ports"]}
    require(served == {"grpc", "http"}, f"released monitors and routes do not select the ports {served}")
    labels = {tuple(it["targetLabel"] for it in endpoint["relabelings"]) for endpoint in endpoints}
    require(len(labels) <= 1, f"series of nodes and workers have different labels: {labels}")
    job = named["Job", "seriatim-admission"]["spec"]["template"]["spec"]
    for container in job["initContainers"] + job["containers"]:
        require("--patience" in container["args"], "admission does not wait for a slow first start")
        secured.add("SERIATIM_TLS_CERTIFICATE" in {it["name"] for it in container["env"]})
    has_backups = "seriatim-backups" in pods
    require(has_backups == ("production" in components and "without-backups" not in components), "only `production` has backups")
    if has_backups:
        check_backups(named["Deployment", "seriatim-backups"], of_kind("NetworkPolicy"), pods, of_kind("PodMonitor"))
        secured.add("SERIATIM_TLS_CERTIFICATE" in {it["name"] for it in pods["seriatim-backups"]["spec"]["containers"][0]["env"]})
    require(len(secured) == 1, "some connections are secured, and others are not")

    has_desk = "seriatim-desk" in pods
    require(has_desk == ("desk" in components or "production" not in components), "only `dev` has a desk without asking")
    if has_desk:
        check_desk(pods["seriatim-desk"], shared, monitors)

    for policy in of_kind("PodDisruptionBudget") + of_kind("Service"):
        selector = policy["spec"]["selector"]
        selector = selector if "matchLabels" in selector else {"matchLabels": selector}
        chosen = [name for name, it in pods.items() if matches(selector, it["metadata"]["labels"])]
        require(len(chosen) == 1, f"{policy['metadata']['name']} chooses {chosen}")
    budget = named["PodDisruptionBudget", "seriatim-nodes"]["spec"]
    require(budget["maxUnavailable"] * 2 < spec["replicas"], "a disruption may take the majority")
    for policy in of_kind("NetworkPolicy"):
        chosen = [name for name, it in pods.items() if matches(policy["spec"]["podSelector"], it["metadata"]["labels"])]
        require(chosen, f"{policy['metadata']['name']} chooses no pod")
    check_connections(of_kind("NetworkPolicy"), pods.values())
    check_routes(named, of_kind("NetworkPolicy"), pods["seriatim-node"])
    check_components(components, named, of_kind("NetworkPolicy"), pods)
    default = named["NetworkPolicy", "seriatim-default"]["spec"]
    require(default["podSelector"] == {} and set(default["policyTypes"]) == {"Ingress", "Egress"}, "not closed by default")
    target = named["HorizontalPodAutoscaler", "seriatim-validator"]["spec"]["scaleTargetRef"]
    scaled = named[target["kind"], target["name"]]
    require("replicas" not in scaled["spec"], "the autoscaler and the manifest both say how many")

    alerts = yaml.safe_load((DEPLOY / "observability/alerts.yml").read_text())
    for rule in of_kind("PrometheusRule"):
        require(rule["spec"] == alerts, "the PrometheusRule is not deploy/observability/alerts.yml")

    for fault in faults:
        print(f"  {fault}")
    if faults:
        sys.exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
