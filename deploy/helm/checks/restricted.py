"""Reports violations of the restricted Pod Security Standard: restricted.py MANIFESTS...

https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted
"""

import sys

import yaml

VOLUMES = {"configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret"}


def violations(spec):
    """Yields the settings in a pod spec that violate the standard."""
    pod = spec.get("securityContext", {})
    for field in ("hostNetwork", "hostPID", "hostIPC"):
        if spec.get(field):
            yield field
    for volume in spec.get("volumes", []):
        if not (set(volume) - {"name"}) <= VOLUMES:
            yield f"the type of volume {volume['name']}"
    for container in spec["containers"] + spec.get("initContainers", []):
        own = container.get("securityContext", {})
        both = {**pod, **own}
        if both.get("runAsNonRoot") is not True or both.get("runAsUser", 1) == 0:
            yield "runAsNonRoot"
        if both.get("seccompProfile", {}).get("type") not in ("RuntimeDefault", "Localhost"):
            yield "seccompProfile"
        if own.get("allowPrivilegeEscalation") is not False or own.get("privileged"):
            yield "allowPrivilegeEscalation"
        capabilities = own.get("capabilities", {})
        if "ALL" not in capabilities.get("drop", []) or set(capabilities.get("add", [])) - {"NET_BIND_SERVICE"}:
            yield "capabilities"
        if any("hostPort" in port for port in container.get("ports", [])):
            yield "hostPort"


def main(files):
    bad = False
    for file in files:
        with open(file, encoding="utf-8") as text:
            objects = [item for item in yaml.safe_load_all(text) if item]
        for item in objects:
            spec = item.get("spec", {})
            spec = spec if item["kind"] == "Pod" else spec.get("template", {}).get("spec")
            for field in violations(spec) if spec else ():
                print(f"{item['kind']} {item['metadata']['name']} violates the restricted standard: {field}")
                bad = True
    return bad


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
