"""Runs the pods in rendered manifests as Docker containers: run_pods.py MANIFESTS

Containers use the pods' arguments, environment, mounts, user, privileges and DNS names.
Certificates are generated with the Atoll image. The check passes if all probes and `helm test` pods
succeed and every node shuts down cleanly. Scheduling, persistent volumes, rolling updates,
disruption budgets and policies are not emulated.
"""

import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

import yaml

TIMEOUT_SECONDS = 120


def docker(*arguments, check=True):
    result = subprocess.run(["docker", *arguments], capture_output=True, text=True, check=False)
    if check and result.returncode:
        sys.exit(f"docker {' '.join(arguments)}: {result.stderr.strip()}")
    return result


class Cluster:
    """The Kubernetes objects in the manifests and the containers started from them."""

    def __init__(self, objects, directory):
        self.directory = directory
        self.name = f"atoll-chart-{os.getpid()}"
        self.objects = objects
        self.containers = []

    def of_kind(self, kind):
        return [item for item in self.objects if item["kind"] == kind]

    def pods(self):
        """Yields the name, StatefulSet and labels of each pod."""
        for item in self.of_kind("StatefulSet"):
            first = item["spec"].get("ordinals", {}).get("start", 0)
            for ordinal in range(first, first + item["spec"]["replicas"]):
                labels = {**item["spec"]["template"]["metadata"]["labels"]}
                yield f"{item['metadata']['name']}-{ordinal}", item, labels

    def write_certificates(self, image):
        """Creates the CA, auth.key, and node and HTTPS certificates. Returns their directory."""
        secrets = os.path.join(self.directory, "secrets")
        regions = os.path.join(self.directory, "regions.toml")
        with open(regions, "w", encoding="utf-8") as file:
            file.write(self.of_kind("ConfigMap")[0]["data"]["regions.toml"])
        subprocess.run(["scripts/release/secrets", "--regions", regions, secrets], env={**os.environ, "ATOLL_IMAGE": image}, check=True)
        for name, key in (("https.pem", "tls.crt"), ("https.key", "tls.key"), ("ca.pem", "ca.crt")):
            shutil.copy(os.path.join(secrets, name), os.path.join(secrets, key))
        return secrets

    def volume(self, volume, secrets):
        """Writes the files of a ConfigMap or Secret to a new directory and returns its path."""
        directory = os.path.join(self.directory, f"{len(os.listdir(self.directory))}-{volume['name']}")
        if "configMap" in volume:
            data = next(item["data"] for item in self.of_kind("ConfigMap") if item["metadata"]["name"] == volume["configMap"]["name"])
            files = {name: text.encode() for name, text in data.items()}
        else:
            files = {}
            for entry in volume["secret"]["items"]:
                with open(os.path.join(secrets, entry["key"]), "rb") as file:
                    files[entry["path"]] = file.read()
        for name, content in files.items():
            os.makedirs(os.path.dirname(os.path.join(directory, name)), exist_ok=True)
            with open(os.path.join(directory, name), "wb") as file:
                file.write(content)
        # Emulate fsGroup: the pod's user can read the files regardless of their owner.
        subprocess.run(["chmod", "-R", "u=rwX,go=rX", directory], check=True)
        return directory

    def start(self, pod, specification, aliases, secrets, *extra):
        container = specification["containers"][0]
        names = {"metadata.name": pod}
        environment = {
            entry["name"]: entry.get("value") or names[entry["valueFrom"]["fieldRef"]["fieldPath"]] for entry in container.get("env", [])
        }

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], text)

        user = specification["securityContext"]
        arguments = ["run", *extra, f"--name={self.name}-{pod}", f"--hostname={pod}", f"--network={self.name}"]
        arguments += [f"--user={user['runAsUser']}:{user['runAsGroup']}", "--cap-drop=ALL", "--security-opt=no-new-privileges"]
        arguments += ["--read-only"] if container["securityContext"]["readOnlyRootFilesystem"] else []
        arguments += [f"--network-alias={alias}" for alias in aliases]
        arguments += [f"--env={name}={expand(value)}" for name, value in environment.items()]
        volumes = {volume["name"]: self.volume(volume, secrets) for volume in specification.get("volumes", [])}
        for mount in container.get("volumeMounts", []):
            if mount["name"] in volumes:
                source = os.path.join(volumes[mount["name"]], expand(mount.get("subPathExpr", "")))
                arguments.append(f"--volume={source.rstrip('/')}:{mount['mountPath']}:ro")
            else:
                arguments.append(f"--tmpfs={mount['mountPath']}:uid={user['runAsUser']},gid={user['fsGroup']},mode=0770")
        self.containers.append(f"{self.name}-{pod}")
        return docker(*arguments, container["image"], *[expand(text) for text in container["args"]], check=False)

    def aliases(self, pod, item, labels):
        """Yields the pod's DNS name and the names of the Services that select it."""
        yield f"{pod}.{item['spec']['serviceName']}.store.svc"
        for service in self.of_kind("Service"):
            selector = service["spec"]["selector"]
            if service["spec"].get("clusterIP") != "None" and selector.items() <= labels.items():
                yield service["metadata"]["name"]

    def probe(self, pod, container, name):
        """Returns whether the probe succeeds within TIMEOUT_SECONDS."""
        address = json.loads(docker("inspect", f"{self.name}-{pod}").stdout)[0]["NetworkSettings"]["Networks"][self.name]["IPAddress"]
        request = container[name]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == request["port"])
        url = f"{request['scheme'].lower()}://{address}:{port}{request['path']}"
        # Like the kubelet, skip certificate verification.
        unverified = ssl._create_unverified_context()
        until = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < until:
            try:
                with urllib.request.urlopen(url, timeout=2, context=unverified) as response:
                    if response.status == 200:
                        return True
            except (urllib.error.URLError, OSError):
                time.sleep(0.2)
        print(f"{pod}: {name} failed")
        print(docker("logs", "--tail=20", f"{self.name}-{pod}").stderr)
        return False

    def remove(self):
        for container in self.containers:
            docker("rm", "--force", "--volumes", container, check=False)
        docker("network", "rm", self.name, check=False)


def run(cluster):
    pods = list(cluster.pods())
    secrets = cluster.write_certificates(pods[0][1]["spec"]["template"]["spec"]["containers"][0]["image"])
    docker("network", "create", cluster.name)
    for pod, item, labels in pods:
        specification = item["spec"]["template"]["spec"]
        started = cluster.start(pod, specification, cluster.aliases(pod, item, labels), secrets, "--detach")
        if started.returncode:
            sys.exit(f"{pod}: {started.stderr}")
    good = True
    for pod, item, _ in pods:
        container = item["spec"]["template"]["spec"]["containers"][0]
        good &= all([cluster.probe(pod, container, name) for name in ("startupProbe", "livenessProbe", "readinessProbe")])
    for item in cluster.of_kind("Pod"):
        name = item["metadata"]["name"]
        test = cluster.start(name, item["spec"], [], secrets)
        print(f"{name}: {'passed' if test.returncode == 0 else 'FAILED'}\n{test.stdout}{test.stderr}".rstrip())
        good &= test.returncode == 0
    grace = str(pods[0][1]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"])
    names = [f"{cluster.name}-{pod}" for pod, _, _ in pods]
    docker("stop", f"--time={grace}", *names)
    codes = docker("inspect", "--format={{.State.ExitCode}}", *names).stdout.split()
    print(f"{len(pods)} pods passed their probes and exited with codes {' '.join(codes)}" if good else "FAILED")
    return good and set(codes) == {"0"}


def main(file):
    with open(file, encoding="utf-8") as text:
        objects = [item for item in yaml.safe_load_all(text) if item]
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        cluster = Cluster(objects, directory)
        try:
            return run(cluster)
        finally:
            cluster.remove()


if __name__ == "__main__":
    sys.exit(0 if main(sys.argv[1]) else 1)
