"""The files of compose/kubernetes, as far as they can be read without kustomize."""

import re
from pathlib import Path

import yaml

FOLDER = Path(__file__).resolve().parents[2] / "compose/kubernetes"


def documents(name):
    return list(yaml.safe_load_all((FOLDER / name).read_text()))


(KUSTOMIZATION,) = documents("kustomization.yaml")
RESOURCES = [each for name in KUSTOMIZATION["resources"] for each in documents(name)]
POD = documents("pod.yaml")[0]["spec"]["template"]["spec"]
COMPONENT = "app.kubernetes.io/component"
CONTAINERS = {
    template["metadata"]["labels"][COMPONENT]: POD["containers"][0] | container
    for each in RESOURCES
    if (template := each.get("spec", {}).get("template"))
    for container in template["spec"]["containers"]
}
"""By component, with what pod.yaml adds."""


def command_of(container, pod_name, pod_ip):
    """With its variables replaced, as the kubelet does."""
    fields = {"metadata.name": pod_name, "status.podIP": pod_ip}
    values = {
        each["name"]: fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        for each in container.get("env", ())
    }
    words = [*container["command"], *container.get("args", ())]
    return [re.sub(r"\$\((\w+)\)", lambda found: values[found[1]], word) for word in words]


def probes_of(container):
    """The port and path of each."""
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    gets = (container[f"{name}Probe"]["httpGet"] for name in ("startup", "liveness", "readiness"))
    return [(ports[each["port"]], each["path"]) for each in gets]
